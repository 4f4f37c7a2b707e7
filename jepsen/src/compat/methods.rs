//! Released methods that were renamed or had tuple parameters. Each forwards to its successor.

#[doc(hidden)]
impl crate::client::Client {
    pub fn turn_to(&mut self, host: crate::hosts::Host) {
        Self::switch_server(self, host)
    }
    pub async fn list(
        &mut self,
        (kind, namespace): (fairlead_proto::v1::Kind, &str),
    ) -> Result<(Vec<fairlead_proto::v1::Object>, u64), crate::client::CallError> {
        Self::list_objects(self, kind, namespace).await
    }
}

#[doc(hidden)]
impl crate::cluster::Cluster {
    pub fn keep_token(&self, host: crate::hosts::Host, token: &str) -> anyhow::Result<()> {
        Self::save_token(self, host, token)
    }
    pub fn new(
        hosts: crate::hosts::Hosts,
        (servers, agents): (u8, u8),
        (program, dir, with_fuse_disks): (&std::path::Path, &std::path::Path, bool),
    ) -> anyhow::Result<Self> {
        Self::create(hosts, servers, agents, program, dir, with_fuse_disks)
    }
    pub fn data(&self, host: crate::hosts::Host) -> std::path::PathBuf {
        Self::data_dir(self, host)
    }
    pub fn log(&self, host: crate::hosts::Host) -> std::path::PathBuf {
        Self::log_path(self, host)
    }
    pub fn frail(&self) -> crate::hosts::Host {
        Self::lease_test_host(self)
    }
    pub fn all(&self) -> impl Iterator<Item = crate::hosts::Host> + '_ {
        Self::all_hosts(self)
    }
    pub fn robust(&self) -> impl Iterator<Item = crate::hosts::Host> + '_ {
        Self::fault_targets(self)
    }
    pub fn begin_with(&self, old_binary: &std::path::Path) {
        Self::use_old_binary(self, old_binary)
    }
    pub fn to_upgrade(&self) -> Vec<crate::hosts::Host> {
        Self::hosts_to_upgrade(self)
    }
    pub fn joins(&self, host: crate::hosts::Host) {
        Self::mark_joined(self, host)
    }
    pub fn addresses(&self) -> String {
        Self::server_addresses(self)
    }
    pub fn command_line(&self) -> std::process::Command {
        Self::cli_command(self)
    }
    pub fn runs(&self, host: crate::hosts::Host) -> bool {
        Self::is_running(self, host)
    }
    pub fn keep(&self) {
        Self::preserve_data(self)
    }
}

#[doc(hidden)]
impl crate::hosts::Hosts {
    pub fn on(&self, host: crate::hosts::Host, program: &str) -> std::process::Command {
        Self::command(self, host, program)
    }
}

#[doc(hidden)]
impl crate::random::Random {
    pub fn draw(&mut self) -> u64 {
        Self::next_u64(self)
    }
}

#[doc(hidden)]
impl crate::report::Report {
    pub fn new(
        plan: &crate::scenario::Plan,
        context: &crate::workload::RunContext,
        (faults, checks): (Vec<crate::nemesis::FaultRecord>, Vec<(&'static str, crate::history::Verdict)>),
    ) -> Self {
        Self::from_parts(plan, context, faults, checks)
    }
    pub fn broken(&self) -> Vec<String> {
        Self::violations(self)
    }
}

#[doc(hidden)]
impl crate::scenario::Scenario {
    pub fn upgrades(&self) -> bool {
        Self::has_upgrades(self)
    }
    pub fn certificates(&self) -> bool {
        Self::uses_tls(self)
    }
}

#[doc(hidden)]
impl crate::workload::RunContext {
    pub fn make_peace(&self) {
        Self::mark_faults_ended(self)
    }
    pub fn is_at_peace(&self) -> bool {
        Self::have_faults_ended(self)
    }
    pub fn value(&self) -> u64 {
        Self::next_value(self)
    }
    pub fn done(&self) -> usize {
        Self::successful_operations(self)
    }
}

#[doc(hidden)]
impl crate::workload::Worker {
    pub async fn note(&mut self, (call, called): (crate::history::Call, u64), answer: crate::history::Answer) {
        Self::record(self, call, called, answer).await
    }
    pub async fn fail(&mut self) {
        Self::back_off(self).await
    }
    pub fn roam(&mut self) {
        Self::switch_to_random_server(self)
    }
}
