//! Tests for access records: their limit and their inclusion in snapshots.

use super::*;
use crate::access::{JOIN_TOKEN_PREFIX, MAX_RECORDS_PER_KIND, REVOCATION_PREFIX, USER_TOKEN_PREFIX, user_token_key};
use crate::version::OPERATIONS_VERSION;
use fairlead_proto::internal::v1::{
    AccessRecord, Authority, DeleteAccess, PutAccess, Revocation, SetMachineVersion, access_record,
};

fn put_record(kind: access_record::Kind, create: bool) -> command::Kind {
    command::Kind::PutAccess(PutAccess { record: Some(AccessRecord { kind: Some(kind) }), create })
}

fn revoke(subject: &str) -> command::Kind {
    put_record(access_record::Kind::Revocation(Revocation { subject: subject.into(), ..Revocation::default() }), false)
}

fn put_client_ca(generation: u32, create: bool) -> command::Kind {
    let authority = Authority { purpose: "client".into(), generation, ..Authority::default() };
    put_record(access_record::Kind::Authority(authority), create)
}

#[test]
fn revocations_wait_for_their_version_and_survive_snapshot_restore() {
    let mut world = World::new();
    world.run(command::Kind::SetMachineVersion(SetMachineVersion { version: OPERATIONS_VERSION - 1 }));
    assert_eq!(world.expect_rejection(revoke("user:a")).0, Code::Unsupported);
    world.run(command::Kind::SetMachineVersion(SetMachineVersion { version: OPERATIONS_VERSION }));
    assert_eq!(world.run(revoke("user:a")).outcome.rejection, None);
    let restored = Snapshot::from_records(world.snapshot.records()).unwrap();
    assert_eq!(restored.state.digest_hex(), world.snapshot.state.digest_hex());
    assert_eq!(restored.state.access(REVOCATION_PREFIX).count(), 1);
}

#[test]
fn revocations_are_limited_until_their_ca_is_retired() {
    let mut world = World::newest();
    world.run(put_client_ca(1, true));
    for number in 0..MAX_RECORDS_PER_KIND {
        assert_eq!(world.run(revoke(&format!("node:{number}"))).outcome.rejection, None);
    }
    world.run(put_client_ca(2, true));
    assert_eq!(world.run(revoke("node:0")).outcome.rejection, None, "a name can be revoked again at the limit");
    let (code, message) = world.expect_rejection(revoke("user:a"));
    assert!(code == Code::Exhausted && message.contains("cert rotate client"), "{message}");
    world.run(command::Kind::DeleteAccess(DeleteAccess { key: "authority/client/0000000001".into() }));
    assert_eq!(world.expect_rejection(put_client_ca(1, false)).0, Code::NotFound, "a retired CA stays retired");
    assert_eq!(world.run(revoke("user:a")).outcome.rejection, None);
    let keys: Vec<_> = world.state().access(REVOCATION_PREFIX).map(|(key, _)| key.as_str()).collect();
    assert_eq!(keys, ["revocation/node:0", "revocation/user:a"]);
}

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
