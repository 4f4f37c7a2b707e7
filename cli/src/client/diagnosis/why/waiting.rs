//! Explains why the clients of a Service without a working endpoint see no error yet. Pure.

use crate::client::diagnosis::findings::Finding;
use fairlead_proto::model::annotations::internal::{WAIT_FOR_ENDPOINT, parse_wait};
use fairlead_proto::v1::Service;

/// Returns a sentence about the Service's wait, if it has one.
pub fn describe_wait(service: &Service) -> Option<String> {
    let annotation = service.metadata.as_ref()?.annotations.get(WAIT_FOR_ENDPOINT)?;
    let seconds = parse_wait(annotation).filter(|seconds| *seconds > 0)?;
    Some(format!(
        "for the first {seconds} s without a working endpoint, new TCP connections wait instead of being refused \
         ({WAIT_FOR_ENDPOINT})"
    ))
}

pub(super) fn check_wait(service: &Service) -> Option<Finding> {
    describe_wait(service).map(Finding::note)
}
