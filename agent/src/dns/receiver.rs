//! Applies zone messages, from a server or from the saved file, to the zone.
//!
//! Invariant: readers never see a part of a complete zone. It is built aside and then replaces the current one.

use fairlead_proto::v1::ZoneMessage;
use fairlead_server_dns::zone::{BadZone, Zone};
use fairlead_server_dns::{Config, SharedZone, ZoneData};

/// Returns a zone without content. Names under `domain`, or under the default if it is empty, are then never forwarded.
pub(super) fn empty_zone(domain: &str) -> Result<ZoneData, BadZone> {
    let defaults = Config::default();
    let zone = Zone::new(domain, defaults.ttl_seconds).or_else(|_| Zone::new(&defaults.zone, defaults.ttl_seconds))?;
    Ok(ZoneData::new(zone))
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
    ///
    /// A complete zone arrives in parts: the first has `reset` set, and all but the last have `more`. Any other message
    /// changes `zone` in place.
    pub fn apply(&mut self, zone: &SharedZone, message: &ZoneMessage) -> Result<Applied, BadZone> {
        let is_first_part = message.update.as_ref().is_some_and(|update| update.reset);
        if is_first_part {
            // The new zone starts without records, but with the current domain and TTL.
            self.incoming = Some(ZoneData::new(zone.read().zone().clone()));
        }
        let Some(mut incoming) = self.incoming.take() else {
            apply_to(&mut zone.write(), message)?;
            return Ok(Applied::Update);
        };
        apply_to(&mut incoming, message)?;
        let has_more_parts = message.update.as_ref().is_some_and(|update| update.more);
        if has_more_parts {
            self.incoming = Some(incoming);
            return Ok(Applied::Part);
        }
        zone.replace(incoming);
        Ok(Applied::Complete)
    }
}

fn apply_to(data: &mut ZoneData, message: &ZoneMessage) -> Result<(), BadZone> {
    if let Some(settings) = &message.settings {
        data.set_settings(settings.clone())?;
    }
    if let Some(update) = &message.update {
        data.apply(update);
    }
    Ok(())
}
