//! Tests for access records: their limit and their inclusion in snapshots.

use super::*;
use crate::access::{JOIN_TOKEN_PREFIX, MAX_RECORDS_PER_KIND, USER_TOKEN_PREFIX, user_token_key};
use fairlead_proto::internal::v1::DeleteAccess;

#[test]
fn user_tokens_are_limited_and_can_be_deleted() {
    let mut world = World::newest();
    for number in 0..MAX_RECORDS_PER_KIND {
        assert_eq!(world.run(put_user_token(&format!("{number:010}"))).outcome.rejection, None);
    }
    let (code, message) = world.expect_rejection(put_user_token("abcdef0123"));
    assert_eq!((code, message.contains("delete some")), (Code::Exhausted, true), "{message}");
    assert_eq!(world.expect_rejection(put_user_token("0000000000")).0, Code::AlreadyExists);
    // User tokens do not count towards the limit for join tokens.
    assert_eq!(
        (world.state().access(USER_TOKEN_PREFIX).count(), world.state().access(JOIN_TOKEN_PREFIX).count()),
        (MAX_RECORDS_PER_KIND, 0)
    );
    let delete = || command::Kind::DeleteAccess(DeleteAccess { key: user_token_key("0000000007") });
    assert_eq!(world.run(delete()).outcome.rejection, None);
    assert_eq!(world.expect_rejection(delete()).0, Code::NotFound);
    assert_eq!(world.run(put_user_token("abcdef0123")).outcome.rejection, None);
}

#[test]
fn user_tokens_survive_snapshot_restore() {
    let mut world = World::newest();
    world.run(put_user_token("0123456789"));
    let restored = Snapshot::from_records(world.snapshot.records()).unwrap();
    assert_eq!(restored.state.digest_hex(), world.snapshot.state.digest_hex());
    assert_eq!(restored.state.access(USER_TOKEN_PREFIX).count(), 1);
}
