//! `describe` output for the endpoints that nodes have ejected.

use crate::client::Session;
use crate::client::diagnosis::why::ejections::summarize;
use crate::client::table::Description;
use fairlead_proto::v1::{DataplaneAnswer, DataplaneRequest};
use std::collections::BTreeMap;
use tokio::sync::OnceCell;

/// The nodes' responses by node name, or `None` if the request failed. One request serves every Service of a command.
#[derive(Default)]
pub struct NodeEjections(OnceCell<Option<BTreeMap<String, DataplaneAnswer>>>);

impl NodeEjections {
    /// Adds the ejected endpoints of `service`, which is `namespace/name`, if there are any.
    pub async fn describe(&self, session: &Session, service: &str, description: &mut Description) {
        let fetch = || async {
            let request = DataplaneRequest { only_ejections: true, is_urgent: true, ..DataplaneRequest::default() };
            let nodes = session.servers.dataplane(request).await.ok()?.nodes;
            Some(nodes.into_iter().filter_map(|node| Some((node.node, node.answer?))).collect())
        };
        let lines = match self.0.get_or_init(fetch).await {
            Some(responses) => summarize(service, responses),
            None => vec!["<unknown>".to_owned()],
        };
        for (index, line) in lines.iter().enumerate() {
            description.line(format!("{}\t{line}", if index == 0 { "Ejected Endpoints:" } else { "" }));
        }
    }
}
