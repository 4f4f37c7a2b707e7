//! Tests of the records of users' certificates, and of deleting a user.

use super::*;
use crate::access::MAX_RECORDS_PER_KIND;
use crate::access_commands::users::user_certificates;
use crate::version::USERS_VERSION;
use fairlead_proto::internal::v1::{
    AccessRecord, Authority, Binding, PutAccess, Revocation, SetMachineVersion, UserCertificate, access_record,
};

fn put_record(kind: access_record::Kind, create: bool) -> command::Kind {
    command::Kind::PutAccess(PutAccess { record: Some(AccessRecord { kind: Some(kind) }), create })
}

fn certificate(user: &str, expires_at_ms: u64, revocation_id: &str) -> command::Kind {
    let (user, revocation_id) = (user.to_owned(), revocation_id.to_owned());
    let certificate = UserCertificate { user, expires_at_ms, revocation_id, ca_generation: 1, ..Default::default() };
    put_record(access_record::Kind::UserCertificate(certificate), false)
}

fn binding(subject: &str, namespace: &str) -> command::Kind {
    let binding = Binding { subject: subject.into(), role: "editor".into(), namespace: namespace.into() };
    put_record(access_record::Kind::Binding(binding), false)
}

fn delete_user(user: &str) -> command::Kind {
    command::Kind::DeleteUser(Revocation { subject: format!("user:{user}"), id: "1".into(), ..Revocation::default() })
}

fn expiries(world: &World) -> Vec<u64> {
    user_certificates(world.state()).map(|certificate| certificate.expires_at_ms).collect()
}

#[test]
fn user_commands_wait_for_their_version() {
    let mut world = World::new();
    world.run(command::Kind::SetMachineVersion(SetMachineVersion { version: USERS_VERSION - 1 }));
    assert_eq!(world.expect_rejection(certificate("bob", 1, "")).0, Code::Unsupported);
    assert_eq!(world.expect_rejection(delete_user("bob")).0, Code::Unsupported);
}

#[test]
fn deleting_a_user_leaves_only_its_revocation_and_what_others_have() {
    let mut world = World::newest();
    for user in ["bob", "bobby"] {
        world.run(certificate(user, 1, ""));
        world.run(binding(&format!("user:{user}"), "team"));
    }
    world.run(binding("user:bob", ""));
    world.run(binding("group:bob", ""));
    world.run(put_user_token("0123456789"));

    assert_eq!(world.run(delete_user("bob")).outcome.rejection, None);
    let keys: Vec<&String> = world.state().access("").map(|(key, _)| key).collect();
    assert_eq!(
        keys,
        ["binding/group:bob/", "binding/user:bobby/team", "revocation/user:bob", "usercertificate/bobby/1/"]
    );
    assert_eq!(world.expect_rejection(delete_user("bob")).0, Code::NotFound);
    let restored = Snapshot::from_records(world.snapshot.records()).unwrap();
    assert_eq!(restored.state.digest_hex(), world.state().digest_hex());
}

#[test]
fn record_has_the_latest_expiry_of_the_certificates_that_are_not_revoked() {
    let mut world = World::newest();
    for expires_at_ms in [0, 20, 10] {
        world.run(certificate("bob", expires_at_ms, ""));
    }
    assert_eq!(expiries(&world), [20]);
    world.run(delete_user("bob"));
    world.run(certificate("bob", 30, ""));
    world.run(certificate("bob", 5, "1"));
    assert_eq!(expiries(&world), [5]);
}

#[test]
fn expired_certificates_make_space_at_the_limit() {
    let mut world = World::newest();
    let authority = Authority { purpose: "client".into(), generation: 1, ..Authority::default() };
    world.run(put_record(access_record::Kind::Authority(authority), true));
    world.run(certificate("expired", 1, ""));
    for number in 0..MAX_RECORDS_PER_KIND {
        assert_eq!(world.run(certificate(&format!("u{number}"), u64::MAX, "")).outcome.rejection, None);
    }
    assert_eq!(world.expect_rejection(certificate("late", u64::MAX, "")).0, Code::Exhausted);
}
