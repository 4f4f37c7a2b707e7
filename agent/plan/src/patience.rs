//! Reads for how long a node hides the refusals of a Service's endpoints, so that its clients try again. Pure.

use fairlead_proto::model::annotations::OUTLIER_EJECTION;
use fairlead_proto::model::annotations::internal::{CONNECTION_RETRIES, WAIT_FOR_ENDPOINT, parse_wait};
use fairlead_proto::v1::ServiceItem;

/// How long a TCP frontend that accepts no connection keeps its clients trying.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Patience {
    /// Every refusal reaches its client.
    Off,
    /// Long enough to try other endpoints.
    Usual,
    /// Long enough for a LoadBalancer address to move. With the policy `Local`, the other endpoints are only there.
    UntilAddressMoves,
    /// This many seconds, even while there is no endpoint.
    Wait(u32),
}

impl Patience {
    /// Reads a Service's annotations.
    pub(crate) fn of(item: &ServiceItem) -> Self {
        let annotation = |name| item.annotations.get(name);
        if let Some(seconds @ 1..) = annotation(WAIT_FOR_ENDPOINT).and_then(|text| parse_wait(text)) {
            return Self::Wait(seconds);
        }
        // A Service that turns ejection off wants its clients to see what its endpoints do.
        let retries = annotation(CONNECTION_RETRIES).or(annotation(OUTLIER_EJECTION));
        if retries.is_some_and(|value| value == "false") { Self::Off } else { Self::Usual }
    }
}
