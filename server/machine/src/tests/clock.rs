//! Tests for the cluster's clock when entries carry wrong timestamps.

use super::*;
use crate::clock::{MAX_IGNORED_STEP_BACK_MS, advance};
use crate::version::OPERATIONS_VERSION;
use fairlead_proto::internal::v1::SetMachineVersion;

const NINE_DAYS_MS: u64 = 9 * 86_400_000;

#[test]
fn only_a_large_step_back_is_followed() {
    let now = 1_800_000_000_000;
    let limit = now - MAX_IGNORED_STEP_BACK_MS;
    for (entry, expected) in [(now + 1, now + 1), (now - 1, now), (limit, now), (limit - 1, limit - 1), (0, now)] {
        assert_eq!(advance(now, entry, OPERATIONS_VERSION), expected, "{entry}");
        assert_eq!(advance(now, entry, OPERATIONS_VERSION - 1), now.max(entry), "{entry}");
    }
}

#[test]
fn frozen_clock_recovers_with_the_upgrade() {
    let mut world = World::new();
    world.run(command::Kind::SetMachineVersion(SetMachineVersion { version: OPERATIONS_VERSION - 1 }));
    let created = |world: &mut World, name: &str| world.create(service(name)).metadata().creation_timestamp.clone();
    world.now_ms += NINE_DAYS_MS;
    let future = created(&mut world, "future");
    world.now_ms -= NINE_DAYS_MS;
    assert_eq!(created(&mut world, "frozen"), future, "older members compute this");
    world.run(command::Kind::SetMachineVersion(SetMachineVersion { version: OPERATIONS_VERSION }));
    assert!(created(&mut world, "healed") < future);
    assert_eq!(world.state().at_ms(), world.now_ms);
}
