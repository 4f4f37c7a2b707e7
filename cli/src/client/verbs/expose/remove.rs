//! `expose --remove`: takes this host out of a Service, and removes the ports that no host is left for.

use super::local::{POLL_INTERVAL, READY_TIMEOUT, read_container, read_local_port, spec_of};
use super::local_service::ServiceWriter;
use crate::client::installation::{Steps, request_error};
use crate::client::verbs::DryRun;
use crate::system::files;
use anyhow::Context as _;
use fairlead_agent::workload::exposure::FILE_SUFFIX;
use fairlead_proto::model::exposed;
use fairlead_proto::v1::{ExposeResponse, ServicePort};
use std::path::{Path, PathBuf};
use tokio::time::{Instant, sleep};

pub(super) async fn run(writer: &ServiceWriter<'_>, directory: &Path) -> anyhow::Result<()> {
    let (exposure, steps) = (writer.exposure, Steps { dry_run: writer.args.write.dry_run != DryRun::None });
    let name = &exposure.name;
    let before = writer.node.expose(exposure.request(0)).await?;
    let path_of = |port: &ServicePort| exposure.path(directory, exposed::pod_port_name(port));
    let is_named = |port: &&ServicePort| match (writer.args.port, exposure.local_port) {
        (Some(number), _) => port.port == i32::from(number) && port.protocol == exposure.protocol,
        (None, 0) => true,
        (None, local) => port.protocol == exposure.protocol && read_local_port(&path_of(port)) == Some(local),
    };
    let mut ports: Vec<&ServicePort> = spec_of(&before).iter().flat_map(|spec| &spec.ports).filter(is_named).collect();
    let has_program = |path: &Path| match (&exposure.unit, &exposure.container) {
        (None, None) => true,
        (Some(_), _) => exposure.other_program_in(path).is_none(),
        (None, container) => read_container(path) == *container,
    };
    ports.retain(|port| read_local_port(&path_of(port)).is_none() || has_program(&path_of(port)));
    let mut paths: Vec<PathBuf> = ports.iter().map(|port| path_of(port)).collect();
    if before.service.is_none() {
        let prefix = format!("{name}.{}.", exposure.namespace);
        let is_of_service = |file: &str| file.starts_with(&prefix) && file.ends_with(FILE_SUFFIX);
        paths = files::entries(directory);
        paths.retain(|path| path.file_name().is_some_and(|file| is_of_service(&file.to_string_lossy())));
    }
    paths.retain(|path| read_local_port(path).is_some() && has_program(path));
    // An interrupted command has deleted the file, and left the port.
    let has_unused_port = ports.iter().any(|port| before.unused_ports.contains(port));
    anyhow::ensure!(
        !paths.is_empty() || has_unused_port,
        "this host exposes no such port in service {name}; if the Service has another name, pass --name"
    );
    for path in &paths {
        if steps.begin(&format!("Deleting {}", path.display())) {
            files::remove_if_present(path).with_context(|| format!("failed to remove {}", path.display()))?;
        }
    }
    if steps.dry_run {
        return Ok(());
    }
    super::drain::remove_unused(directory)?;
    let after = wait_until_gone(writer, &ports).await?;
    let is_still_exposed =
        spec_of(&after).iter().flat_map(|spec| &spec.ports).any(|port| files::is_present(path_of(port)));
    if !is_still_exposed {
        writer.node.withdraw_failed_restarts(&exposure.namespace, name).await.map_err(request_error)?;
    }
    for port in &ports {
        if after.unused_ports.contains(port) {
            writer.remove_port(port.port, &port.protocol).await?;
        } else {
            println!("service/{name} keeps port {}, which other hosts may expose", port.port);
        }
    }
    match writer.node.expose(exposure.request(0)).await?.service {
        None if before.service.is_some() => println!("service/{name} deleted, because no host exposes it"),
        _ => println!("service/{name} no longer has this exposure"),
    }
    Ok(())
}

/// Waits until the node's pods behind `ports` are terminating.
async fn wait_until_gone(writer: &ServiceWriter<'_>, ports: &[&ServicePort]) -> anyhow::Result<ExposeResponse> {
    let deadline = Instant::now() + READY_TIMEOUT;
    loop {
        let response = writer.node.expose(writer.exposure.request(0)).await?;
        if !response.own_ports.iter().any(|own| ports.iter().any(|port| port.name == own.name)) {
            return Ok(response);
        }
        anyhow::ensure!(
            Instant::now() < deadline,
            "the agent has not taken this host out of the Service; see `systemctl status fairlead-agent`"
        );
        sleep(POLL_INTERVAL).await;
    }
}
