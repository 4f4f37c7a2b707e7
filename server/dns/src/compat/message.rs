//! The released functions that answer one message without a server, and so without recursion.

use crate::data::ZoneData;
use crate::message::{self, ExtendedError, Origin, Question, Received, ReplyOptions};
use crate::zone::Zone;
use crate::{lookup, name, reverse};
use hickory_proto::op::ResponseCode;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UnavailableReason {
    NoQuorum,
    Overload,
}

#[derive(Clone, Copy, Debug)]
pub enum View<'a> {
    Fresh(&'a ZoneData),
    Stale(&'a ZoneData),
    Nothing(UnavailableReason),
}

pub fn receive(zone: &Zone, bytes: Vec<u8>, origin: Origin) -> Received {
    let is_served = |name| name::is_in_zone(&zone.apex, name) || reverse::parse_address(name).is_some();
    let received = message::decode(bytes, origin);
    match &received {
        Received::Question(question) if !is_served(&question.query.name) => {
            Received::Reply(question.error_reply(ResponseCode::Refused, ReplyOptions::default()))
        }
        _ => received,
    }
}

pub fn reply(question: &Question, view: View<'_>) -> (Vec<u8>, ResponseCode) {
    let extended_error = match view {
        View::Fresh(data) | View::Stale(data) if data.is_initialized() => {
            let resolution = lookup::resolve(data, &question.query);
            let extended_error = matches!(view, View::Stale(_)).then(|| ExtendedError::stale(resolution.code()));
            let options = ReplyOptions { extended_error, ..ReplyOptions::default() };
            return (question.zone_reply(data, &resolution, options), resolution.code());
        }
        View::Fresh(_) | View::Stale(_) => Some(ExtendedError::NotReady),
        View::Nothing(UnavailableReason::NoQuorum) => Some(ExtendedError::NoReachableAuthority),
        View::Nothing(UnavailableReason::Overload) => None,
    };
    let options = ReplyOptions { extended_error, ..ReplyOptions::default() };
    (question.error_reply(ResponseCode::ServFail, options), ResponseCode::ServFail)
}
