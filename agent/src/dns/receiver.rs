//! Applies zone messages, from a server or from the saved file, to the zone.
//!
//! Invariant: readers never see a part of a complete zone. It is built aside and then replaces the current one.

use fairlead_proto::v1::ZoneMessage;
use fairlead_server_dns::zone::{BadZone, Zone};
use fairlead_server_dns::{Config, SharedZone, ZoneData};

/// Returns a zone without content. Names under `domain`, or under the default if it is empty, are then never forwarded.
pub(super) fn empty_zone(domain: &str) -> Result<ZoneData, BadZone> {
    let defaults = Config::default();
    Zone::new(domain, defaults.ttl_seconds)
        .or_else(|_| Zone::new(&defaults.zone, defaults.ttl_seconds))
        .map(ZoneData::new)
}

/// What a message did to the zone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Applied {
    /// Nothing yet: more parts follow.
    Part,
    /// It was updated in place.
    Update,
    /// It was replaced.
    Complete,
}

/// The state of one sequence of messages.
#[derive(Default)]
pub(super) struct Receiver {
    /// The parts of a complete zone that have arrived.
    incoming: Option<ZoneData>,
}

impl Receiver {
    /// Applies a message's settings and update.
    pub fn apply(&mut self, zone: &SharedZone, message: &ZoneMessage) -> Result<Applied, BadZone> {
        let apply_to = |data: &mut ZoneData| {
            message.settings.clone().map_or(Ok(()), |settings| data.set_settings(settings))?;
            message.update.iter().for_each(|update| data.apply(update));
            Ok(())
        };
        let (is_first, has_more) = message.update.as_ref().map_or((false, false), |update| (update.reset, update.more));
        if is_first {
            self.incoming = Some(ZoneData::new(zone.read().zone().clone()));
        }
        let Some(mut incoming) = self.incoming.take() else {
            return apply_to(&mut zone.write()).map(|()| Applied::Update);
        };
        apply_to(&mut incoming)?;
        if has_more {
            self.incoming = Some(incoming);
            return Ok(Applied::Part);
        }
        zone.replace(incoming);
        Ok(Applied::Complete)
    }
}
