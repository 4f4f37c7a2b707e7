//! The files, users and units of an installation. Those of a lone binary differ from the package's
//! only in the places of the program and the unit files.

/// The program of the package, which its units run.
pub const PACKAGED_PROGRAM: &str = "/usr/bin/fairlead";
pub const CONFIG_DIR: &str = "/etc/fairlead";
pub const WORKLOADS_DIR: &str = fairlead_agent::workload::DEFAULT_DIR;
pub const STATE_ROOT: &str = "/var/lib/fairlead";
pub const BACKUP_DIR: &str = "/var/lib/fairlead/backups";
pub const RECORD: &str = crate::system::SETUP_RECORD;
/// The administrator's client configuration, which a server keeps current.
pub const ADMIN_CONFIG: &str = "/var/lib/fairlead/server/admin.yaml";
/// A link to [`ADMIN_CONFIG`], or the copy that Ansible makes.
pub const ADMIN_LINK: &str = "/etc/fairlead/admin.yaml";

pub const GRPC_PORT: u16 = 7400;
pub const PEER_PORT: u16 = 7401;
pub const HTTPS_PORT: u16 = 7443;
pub const METRICS_PORT: u16 = 7490;
pub const DNS_PORT: u16 = 53;
/// The server's DNS port if another program has [`DNS_PORT`].
pub const FALLBACK_DNS_PORT: u16 = 7453;

/// The names that belong to the server or to the agent.
pub struct Daemon {
    pub unit: &'static str,
    /// Its user and group.
    pub user: &'static str,
    pub config: &'static str,
    /// The text of `config` in the package.
    pub default_config: &'static str,
    pub environment: &'static str,
    pub token_file: &'static str,
    /// The setting that has the daemon's name in the cluster.
    pub name_setting: &'static str,
    /// The setting that replaces `data_dir`.
    pub data_dir_setting: &'static str,
    pub data_dir: &'static str,
    /// The file in `data_dir` that exists once the daemon has used its join token.
    pub certificate: &'static str,
    /// The entries of `data_dir` that contain private keys.
    pub secrets: &'static [&'static str],
}

macro_rules! packaged {
    ($name:literal) => {
        include_str!(concat!("../../../../deploy/systemd/", $name))
    };
}

pub const SERVER: Daemon = Daemon {
    unit: "fairlead-server.service",
    user: "fairlead",
    config: "/etc/fairlead/server.toml",
    default_config: packaged!("server.toml"),
    environment: "/etc/default/fairlead-server",
    token_file: "/etc/fairlead/server.token",
    name_setting: "name",
    data_dir_setting: "data-dir",
    data_dir: "/var/lib/fairlead/server",
    certificate: "pki/server.pem",
    secrets: &["db", "pki", "admin.yaml"],
};

pub const AGENT: Daemon = Daemon {
    unit: "fairlead-agent.service",
    user: "fairlead-agent",
    config: "/etc/fairlead/agent.toml",
    default_config: packaged!("agent.toml"),
    environment: "/etc/default/fairlead-agent",
    token_file: "/etc/fairlead/agent.token",
    name_setting: "node-name",
    data_dir_setting: "state-dir",
    data_dir: "/var/lib/fairlead/agent",
    certificate: "node.pem",
    secrets: &["node.pem", "node-previous.pem"],
};

pub const DAEMONS: [Daemon; 2] = [SERVER, AGENT];
pub const STANDBY_UNIT: &str = "fairlead-dns-standby.service";
/// The administrator enables it to let the agent see podman's containers.
pub const PODMAN_UNIT: &str = "fairlead-podman.socket";
/// The administrator enables it to attach floating addresses.
pub const ADDRESS_HOOK_UNIT: &str = "fairlead-address-hook.service";
/// The units that the others pull in.
pub const HELPER_UNITS: [&str; 5] = [
    "fairlead-drain.service",
    "fairlead-policy.service",
    "fairlead-wait.service",
    "fairlead-dns-refresh.path",
    "fairlead-dns-refresh.service",
];

/// The files for systemd, with their text. A package has them below `/usr/lib`, and a lone binary below `/etc`.
pub const UNIT_FILES: [(&str, &str); 13] = [
    ("systemd/system/fairlead-server.service", packaged!("fairlead-server.service")),
    ("systemd/system/fairlead-agent.service", packaged!("fairlead-agent.service")),
    ("systemd/system/fairlead-dns-standby.service", packaged!("fairlead-dns-standby.service")),
    ("systemd/system/fairlead-drain.service", packaged!("fairlead-drain.service")),
    ("systemd/system/fairlead-policy.service", packaged!("fairlead-policy.service")),
    ("systemd/system/fairlead-address-hook.service", packaged!("fairlead-address-hook.service")),
    ("systemd/system/fairlead-wait.service", packaged!("fairlead-wait.service")),
    ("systemd/system/fairlead-dns-refresh.service", packaged!("fairlead-dns-refresh.service")),
    ("systemd/system/fairlead-dns-refresh.path", packaged!("fairlead-dns-refresh.path")),
    ("systemd/system/fairlead-podman.socket", packaged!("fairlead-podman.socket")),
    ("systemd/system/fairlead-podman.service", packaged!("fairlead-podman.service")),
    ("sysusers.d/fairlead.conf", packaged!("fairlead.sysusers")),
    ("tmpfiles.d/fairlead.conf", packaged!("fairlead.tmpfiles")),
];

/// The directories that an installation creates, inner ones first.
pub const DIRECTORIES: [&str; 6] = [SERVER.data_dir, AGENT.data_dir, BACKUP_DIR, WORKLOADS_DIR, CONFIG_DIR, STATE_ROOT];
/// The directories of the system that a lone binary may have to create.
pub const SYSTEM_DIRECTORIES: [&str; 4] =
    ["/etc/sysusers.d", "/etc/tmpfiles.d", "/usr/local/bin", "/usr/local/libexec"];

/// The first line of a workload file that `fairlead expose` wrote.
pub const EXPOSED_HEADER: &str = fairlead_agent::workload::exposure::HEADER;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unit_files_are_those_of_the_package() {
        let list = fairlead_testkit::read_project_file("deploy/package/files");
        let places = list.lines().filter_map(|line| line.split_whitespace().nth(1));
        let packaged: Vec<_> = places.filter_map(|place| place.strip_prefix("usr/lib/")).collect();
        assert_eq!(packaged, UNIT_FILES.map(|(path, _)| path));
    }
}
