//! The install script, run against a release whose binary is a shell script.

use fairlead_testkit::free_port;
use fairlead_testkit::net::poll_until;
use fairlead_testkit::process::Process;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use tempfile::TempDir;

const WORKING_BINARY: &str = "#!/bin/sh\necho fairlead 9.9.9\n";

/// A release, and a directory in which an older binary is installed.
struct Release(TempDir);

impl Release {
    fn new(binary: &str) -> Self {
        let release = Self(tempfile::tempdir().unwrap());
        fs::create_dir(release.path("the files")).unwrap();
        fs::create_dir(release.path("bin")).unwrap();
        fs::write(release.path("bin/fairlead"), "old").unwrap();
        for arch in ["x86_64", "aarch64"] {
            let name = format!("fairlead-9.9.9-linux-{arch}");
            fs::create_dir_all(release.path(&name).join("deploy")).unwrap();
            let units = crate::root().join("deploy/systemd");
            assert!(
                Command::new("cp")
                    .arg("-r")
                    .arg(units)
                    .arg(release.path(&name).join("deploy"))
                    .status()
                    .unwrap()
                    .success()
            );
            let content = if arch == std::env::consts::ARCH { binary } else { "another architecture" };
            fs::write(release.path(&name).join("fairlead"), content).unwrap();
            release.change(&format!("tar -czf {name}.tar.gz -C .. {name} && sha256sum {name}.tar.gz >> SHA256SUMS"));
        }
        release
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    /// Runs a shell command among the release's files.
    fn change(&self, script: &str) {
        assert!(
            Command::new("sh").args(["-ec", script]).current_dir(self.path("the files")).status().unwrap().success()
        );
    }

    /// Runs the script. Returns its messages, and what is installed afterwards.
    fn install(&self, source: impl AsRef<Path>) -> (Result<String, String>, String) {
        let mut command = Command::new(crate::root().join("deploy/install.sh"));
        command.args(["--bin-dir", "bin"]).arg(source.as_ref()).current_dir(&self.0).env("no_proxy", "127.0.0.1");
        let output = command.output().unwrap();
        let messages = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert_eq!(fs::read_dir(self.path("bin")).unwrap().count(), 1, "a temporary file is left: {messages}");
        let result = if output.status.success() { Ok(messages) } else { Err(messages) };
        (result, fs::read_to_string(self.path("bin/fairlead")).unwrap())
    }
}

#[test]
fn installs_from_a_directory() {
    for change in ["true", "sed -i 's/$/\\r/' SHA256SUMS", "sed -i 's/  / */' SHA256SUMS"] {
        let release = Release::new(WORKING_BINARY);
        release.change(change);
        let (result, installed) = release.install("the files/");
        assert!(result.unwrap().contains("Installed fairlead 9.9.9"));
        assert_eq!(installed, WORKING_BINARY);
        assert!(Command::new(release.path("bin/fairlead")).output().unwrap().status.success());
        assert!(!release.path("lib").exists(), "units were installed on a host without them");
    }
}

#[test]
fn upgrade_replaces_the_units_with_those_of_the_package() {
    let release = Release::new(WORKING_BINARY);
    release.change("mkdir -p ../lib/systemd/system && echo old > ../lib/systemd/system/fairlead-agent.service");
    assert!(release.install("the files").0.unwrap().contains("Updated the units"));
    let list = fs::read_to_string(crate::root().join("deploy/package/files")).unwrap();
    let mut count = 0;
    for line in list.lines() {
        let [source, destination, _] = line.split_whitespace().collect::<Vec<_>>()[..] else { continue };
        let Some(path) = destination.strip_prefix("usr/").filter(|path| path.starts_with("lib/")) else { continue };
        assert_eq!(fs::read(release.path(path)).unwrap(), fs::read(crate::root().join(source)).unwrap(), "{path}");
        count += 1;
    }
    assert!(count > 0);
    release.change(&format!("test $(find ../lib -type f | wc -l) = {count}"));
}

#[test]
fn installs_from_a_url() {
    let (release, port) = (Release::new(WORKING_BINARY), free_port());
    let mut server = Command::new("python3");
    server.args(["-m", "http.server", "--bind", "127.0.0.1", &port.to_string()]).current_dir(&release.0);
    let _server = Process::start(&mut server, release.path("log"));
    poll_until("the web server", || std::net::TcpStream::connect(("127.0.0.1", port)).is_ok(), |is_up| *is_up);
    let (result, installed) = release.install(format!("http://127.0.0.1:{port}/missing"));
    assert!(result.unwrap_err().contains("cannot get") && installed == "old");
    assert_eq!(release.install(format!("http://127.0.0.1:{port}/the%20files")).1, WORKING_BINARY);
}

#[test]
fn keeps_the_old_binary_on_any_failure() {
    let cases = [
        (WORKING_BINARY, "truncate -s -1 *.tar.gz", "does not match its checksum"),
        (WORKING_BINARY, "rm *.tar.gz", "cannot get"),
        (WORKING_BINARY, "rm SHA256SUMS", "cannot get"),
        (WORKING_BINARY, "echo '<html>' > SHA256SUMS", "lists no tarball"),
        (WORKING_BINARY, "sed -i 's|  |  ../|' SHA256SUMS", "lists no tarball"),
        (WORKING_BINARY, "sed -i 'p; s/-9.9.9-/-9.9.8-/' SHA256SUMS", "several tarballs"),
        (WORKING_BINARY, "echo text | tee *.tar.gz > /dev/null; sha256sum *.tar.gz > SHA256SUMS", "cannot unpack"),
        ("#!/bin/sh\nexit 1\n", "true", "does not run here"),
        ("", "true", "does not run here"),
    ];
    for (binary, change, message) in cases {
        let release = Release::new(binary);
        release.change(change);
        let (result, installed) = release.install("the files");
        assert!(result.as_ref().is_err_and(|messages| messages.contains(message)), "{change}: {result:?}");
        assert_eq!(installed, "old", "{change}");
    }
}
