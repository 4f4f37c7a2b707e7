//! Writes the Service of `expose port`, `unit` and `container`: as the user if there is one, and otherwise as the node,
//! which may write only plain ones.

use super::ExposeArgs;
use super::local::{Exposure, spec_of};
use crate::client::Session;
use crate::client::failure::Failure;
use crate::client::installation::hosts_client::OwnIdentity;
use crate::client::installation::request_error;
use crate::client::verbs::manifests::{ManifestWriter, WriteMode};
use crate::client::verbs::print_warnings;
use fairlead_proto::manifest;
use fairlead_proto::model::{Key, exposed};
use fairlead_proto::v1::{DeleteRequest, ExposeChange, ExposeRequest, Kind, Object, object};
use serde_json::{Value, json};

/// How often a change is tried while other hosts change the same Service.
const MAX_ATTEMPTS: u32 = 8;
const NEEDS_USER: &str = "a node may create only a plain ClusterIP Service; pass a user's --config, or leave out the flags \
                          and change the Service on a server afterwards";

pub(super) struct ServiceWriter<'a> {
    pub session: Option<Session>,
    pub node: &'a OwnIdentity,
    pub exposure: &'a Exposure,
    pub args: &'a ExposeArgs,
}

impl ServiceWriter<'_> {
    /// Creates the Service with one port.
    pub async fn create(&self, port: i32) -> anyhow::Result<()> {
        let Exposure { namespace, name, protocol, .. } = self.exposure;
        let plain = exposed::service(namespace, name, port.unsigned_abs(), protocol);
        let mut service = plain.clone();
        self.args.set_spec_fields(&mut service["spec"]);
        if let Some(spec) = service["spec"].as_object_mut() {
            spec.retain(|field, value| field != "type" || value != "ClusterIP");
        }
        if let Some(labels) = &self.args.labels {
            service["metadata"]["labels"] = super::parse_pairs(labels).map_err(request_error)?.into();
        }
        let Some(session) = &self.session else {
            anyhow::ensure!(service == plain, NEEDS_USER);
            return self.node.expose(self.exposure.request(port)).await.map(drop);
        };
        match self.send(session, WriteMode::Create, &service).await {
            // Another host was faster.
            Err(Failure::Server(problem)) if problem.reason == "AlreadyExists" => Ok(()),
            result => result.map_err(request_error),
        }
    }

    /// Returns whether the flags ask for another type, address or affinity than the Service has.
    pub fn differs_from_flags(&self, service: &Value) -> bool {
        let mut wanted = json!({});
        self.args.set_spec_fields(&mut wanted);
        wanted.as_object().into_iter().flatten().any(|(field, value)| service["spec"][field] != *value)
    }

    /// Gives the existing `service` the port, and what the flags ask for.
    pub async fn extend(&self, service: &Value, port: i32) -> anyhow::Result<()> {
        anyhow::ensure!(self.session.is_some() || !self.differs_from_flags(service), NEEDS_USER);
        self.change(ExposeChange::AddPort, port, &self.exposure.protocol).await
    }

    /// Removes a port, and the Service with its last one.
    pub async fn remove_port(&self, port: i32, protocol: &str) -> anyhow::Result<()> {
        self.change(ExposeChange::RemovePort, port, protocol).await
    }

    async fn change(&self, change: ExposeChange, port: i32, protocol: &str) -> anyhow::Result<()> {
        let mut attempt = 1;
        loop {
            let result = match &self.session {
                Some(session) => self.change_as_user(session, change, port, protocol).await,
                None => self.change_as_node(change, port, protocol).await,
            };
            match result {
                Err(failure) if failure.is_conflict() && attempt < MAX_ATTEMPTS => attempt += 1,
                result => return result.map_err(request_error),
            }
        }
    }

    async fn change_as_node(&self, change: ExposeChange, port: i32, protocol: &str) -> Result<(), Failure> {
        let request = ExposeRequest { change: change.into(), protocol: protocol.into(), ..self.exposure.request(port) };
        let response = self.node.send_expose(request).await?;
        let has_port = spec_of(&response).is_some_and(|spec| exposed::find_port(spec, port, protocol).is_some());
        if has_port != (change == ExposeChange::AddPort) {
            return Err(Failure::local(
                "the servers are too old to let a node change a Service; run this on one of them",
            ));
        }
        Ok(())
    }

    async fn change_as_user(
        &self,
        session: &Session,
        change: ExposeChange,
        port: i32,
        protocol: &str,
    ) -> Result<(), Failure> {
        let key = Key::new(Kind::Service, self.exposure.namespace.as_str(), self.exposure.name.as_str());
        let live = session.get_object(&key).await?;
        let mut service = live.as_service().cloned().unwrap_or_default();
        let spec = service.spec.get_or_insert_default();
        let is_addition = change == ExposeChange::AddPort;
        if is_addition {
            exposed::add_port(spec, port, protocol);
        } else {
            exposed::remove_port(spec, port, protocol);
        }
        if spec.ports.is_empty() {
            let revision = live.metadata().revision;
            let request = DeleteRequest { key: Some(key.to_wire()), revision, ..DeleteRequest::default() };
            return session.servers.delete(request).await.map(drop);
        }
        let mut manifest = manifest::render(&Object { kind: Some(object::Kind::Service(service)) });
        if is_addition {
            self.args.set_spec_fields(&mut manifest["spec"]);
        }
        self.send(session, WriteMode::Replace, &manifest).await
    }

    async fn send(&self, session: &Session, mode: WriteMode, service: &Value) -> Result<(), Failure> {
        let writer = ManifestWriter { session, mode, args: &self.args.write, subresource: None };
        writer.send(service).await.map(|response| print_warnings(&response.warnings))
    }
}
