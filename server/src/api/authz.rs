//! Authorization. A decision depends only on the role bindings in the state, the caller and the request. Access is
//! denied unless a role grants it.
//!
//! [`RPCS`] assigns an [`AccessClass`] to every RPC on the client port. An RPC that is missing from the table is
//! denied, and a test compares the table with the protobuf descriptors. Handlers of namespaced RPCs also check the
//! namespace.

use crate::api::status;
use crate::machine::State;
use crate::pki::Identity;
use crate::pki::identity::ADMINS;
use fairlead_proto::internal::v1::access_record;
use fairlead_proto::model::Key;
use fairlead_proto::v1::{Kind, Problem};
use tonic::{Code, Status};

/// The kind of access that a request needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Verb {
    /// Read objects and their history.
    Read,
    /// Create, update and delete objects.
    Write,
    /// Manage access and the cluster itself.
    Admin,
}

/// A set of permissions. Each role includes the permissions of the roles before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    /// Allows [`Verb::Read`].
    Viewer,
    /// Also allows [`Verb::Write`].
    Editor,
    /// Allows everything.
    Admin,
}

impl Role {
    /// All roles, from least to most privileged.
    pub const ALL: [Self; 3] = [Self::Viewer, Self::Editor, Self::Admin];

    /// Returns the name used in storage and on the command line.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Viewer => "viewer",
            Self::Editor => "editor",
            Self::Admin => "admin",
        }
    }

    /// Returns the role called `name`, if there is one.
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|one| one.name() == name)
    }

    fn may(self, verb: Verb) -> bool {
        match verb {
            Verb::Read => true,
            Verb::Write => self >= Self::Editor,
            Verb::Admin => self == Self::Admin,
        }
    }
}

impl Verb {
    /// Returns the name used on the command line.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Write => "write",
            Self::Admin => "admin",
        }
    }

    /// Returns the verb called `name`, if there is one.
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        [Self::Read, Self::Write, Self::Admin].into_iter().find(|one| one.name() == name)
    }

    fn role(self) -> Role {
        match self {
            Self::Read => Role::Viewer,
            Self::Write => Role::Editor,
            Self::Admin => Role::Admin,
        }
    }
}

/// The callers that may invoke an RPC.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Class {
    /// Any caller, including anonymous ones.
    Public,
    /// Nodes only.
    Node,
    /// Members and cluster-wide administrators.
    Member,
    /// Any authenticated caller.
    Known,
    /// Any user. The handler checks the user's role in the request's namespace.
    ByNamespace,
    /// Users whose cluster-wide role allows the verb.
    Everywhere(Verb),
}

/// The access class of every RPC on the client port.
pub const RPCS: &[(&str, Class)] = &[
    ("fairlead.v1.Bootstrap/Enroll", Class::Public),
    ("fairlead.v1.Bootstrap/Renew", Class::Node),
    ("fairlead.v1.Access/CreateToken", Class::Everywhere(Verb::Admin)),
    ("fairlead.v1.Access/ListTokens", Class::Everywhere(Verb::Admin)),
    ("fairlead.v1.Access/DeleteToken", Class::Everywhere(Verb::Admin)),
    ("fairlead.v1.Access/IssueUser", Class::Everywhere(Verb::Admin)),
    ("fairlead.v1.Access/CreateUserToken", Class::Everywhere(Verb::Admin)),
    ("fairlead.v1.Access/ListUserTokens", Class::Everywhere(Verb::Admin)),
    ("fairlead.v1.Access/DeleteUserToken", Class::Everywhere(Verb::Admin)),
    ("fairlead.v1.Access/Bind", Class::ByNamespace),
    ("fairlead.v1.Access/Unbind", Class::ByNamespace),
    ("fairlead.v1.Access/ListBindings", Class::ByNamespace),
    ("fairlead.v1.Access/CanI", Class::Known),
    ("fairlead.v1.Access/Certificates", Class::Everywhere(Verb::Read)),
    ("fairlead.v1.Access/RotateAuthority", Class::Everywhere(Verb::Admin)),
    ("fairlead.v1.Access/RetireAuthority", Class::Everywhere(Verb::Admin)),
    ("fairlead.v1.Objects/Create", Class::ByNamespace),
    ("fairlead.v1.Objects/Apply", Class::ByNamespace),
    ("fairlead.v1.Objects/Update", Class::ByNamespace),
    ("fairlead.v1.Objects/Delete", Class::ByNamespace),
    ("fairlead.v1.Objects/Get", Class::ByNamespace),
    ("fairlead.v1.Objects/List", Class::ByNamespace),
    ("fairlead.v1.Objects/Watch", Class::ByNamespace),
    ("fairlead.v1.Objects/Revisions", Class::ByNamespace),
    ("fairlead.v1.Cluster/Status", Class::Everywhere(Verb::Read)),
    ("fairlead.v1.Cluster/WaitProgrammed", Class::Known),
    ("fairlead.v1.Cluster/Dataplane", Class::Everywhere(Verb::Read)),
    ("fairlead.v1.Cluster/Reach", Class::Everywhere(Verb::Admin)),
    ("fairlead.v1.Cluster/History", Class::ByNamespace),
    ("fairlead.v1.Members/Join", Class::Member),
    ("fairlead.v1.Members/Promote", Class::Everywhere(Verb::Admin)),
    ("fairlead.v1.Members/Remove", Class::Everywhere(Verb::Admin)),
    ("fairlead.v1.Members/Drain", Class::Everywhere(Verb::Admin)),
    ("fairlead.v1.Members/TransferLeader", Class::Everywhere(Verb::Admin)),
    ("fairlead.v1.Maintenance/SaveSnapshot", Class::Everywhere(Verb::Admin)),
    ("fairlead.v1.Maintenance/Diagnose", Class::Everywhere(Verb::Admin)),
    ("fairlead.v1.NodeSync/Sync", Class::Node),
    ("fairlead.v1.Workloads/WritePod", Class::Node),
    ("fairlead.v1.Workloads/DeletePod", Class::Node),
    ("fairlead.v1.Workloads/Tell", Class::Node),
    ("grpc.health.v1.Health/Check", Class::Public),
    ("grpc.health.v1.Health/List", Class::Known),
    ("grpc.health.v1.Health/Watch", Class::Known),
    ("grpc.reflection.v1.ServerReflection/ServerReflectionInfo", Class::Known),
];

/// Returns the RPC name to use as a metric label. All unknown paths map to `other`.
#[must_use]
pub fn name(path: &str) -> &'static str {
    let rpc = path.strip_prefix('/').unwrap_or(path);
    RPCS.iter().map(|(name, _)| *name).find(|name| *name == rpc).unwrap_or("other")
}

/// Checks whether `identity` may call the RPC at `path`, which has the form `/service/method`.
///
/// # Errors
/// Returns `UNAUTHENTICATED` for anonymous callers and `PERMISSION_DENIED` for others.
pub fn call(state: &State, identity: &Identity, path: &str) -> Result<(), Status> {
    let rpc = path.strip_prefix('/').unwrap_or(path);
    let class = RPCS.iter().find(|(name, _)| *name == rpc).map(|(_, class)| *class);
    let refuse = || Err(denied(identity, &format!("{identity} is not allowed to call {rpc}")));
    match (class, identity) {
        (Some(Class::Public), _) | (_, Identity::Unsecured) => Ok(()),
        (_, Identity::Anonymous) => Err(denied(identity, "")),
        (Some(Class::Known), _)
        | (Some(Class::Node), Identity::Node(_))
        | (Some(Class::Member), Identity::Member(_))
        | (Some(Class::ByNamespace), Identity::User { .. }) => Ok(()),
        (Some(Class::Everywhere(verb)), Identity::User { .. }) => may(state, identity, (verb, "")),
        (Some(Class::Member), Identity::User { .. }) => may(state, identity, (Verb::Admin, "")),
        _ => refuse(),
    }
}

/// Checks whether `identity` may perform `verb` in `namespace`. An empty namespace means cluster-wide.
///
/// # Errors
/// Returns `UNAUTHENTICATED` for anonymous callers and `PERMISSION_DENIED` for others.
pub fn may(state: &State, identity: &Identity, (verb, namespace): (Verb, &str)) -> Result<(), Status> {
    if *identity == Identity::Unsecured || highest(state, identity, namespace).is_some_and(|role| role.may(verb)) {
        return Ok(());
    }
    let place = if namespace.is_empty() { "cluster-wide".to_owned() } else { format!("in namespace {namespace:?}") };
    let role = verb.role().name();
    let hint = match (identity, namespace.is_empty()) {
        (Identity::User { .. }, true) => {
            format!("; an administrator can grant it with `fairlead auth bind {identity} --role {role}`")
        }
        (Identity::User { .. }, false) => {
            format!("; an administrator can grant it with `fairlead auth bind {identity} --role {role} -n {namespace}`")
        }
        _ => String::new(),
    };
    Err(denied(identity, &format!("{identity} does not have the {role} role {place}{hint}")))
}

/// Checks whether `identity` may perform `verb` on the object at `key`.
///
/// # Errors
/// See [`authorize`].
pub fn may_with(state: &State, identity: &Identity, (verb, key): (Verb, &Key)) -> Result<(), Status> {
    // Read access within a namespace includes reading the Namespace object itself.
    let own = key.kind == Kind::Namespace && verb == Verb::Read;
    let namespace = if own { &key.name } else { &key.namespace };
    may(state, identity, (verb, namespace))
}

/// Returns the highest role that `identity` has in `namespace`, including cluster-wide bindings.
#[must_use]
pub fn highest(state: &State, identity: &Identity, namespace: &str) -> Option<Role> {
    let Identity::User { name, groups, .. } = identity else {
        return None;
    };
    if groups.iter().any(|group| group == ADMINS) {
        return Some(Role::Admin);
    }
    let subjects = std::iter::once(format!("user:{name}")).chain(groups.iter().map(|group| format!("group:{group}")));
    let bound = subjects.flat_map(|subject| {
        let places = if namespace.is_empty() { vec![""] } else { vec!["", namespace] };
        places.into_iter().filter_map(move |place| {
            let record = state.access_record(&format!("{}{subject}/{place}", crate::machine::access::BINDINGS))?;
            match &record.kind {
                Some(access_record::Kind::Binding(binding)) => Role::named(&binding.role),
                _ => None,
            }
        })
    });
    bound.max()
}

fn denied(identity: &Identity, why: &str) -> Status {
    let (code, reason, message) = match identity {
        Identity::Anonymous => (
            Code::Unauthenticated,
            "Unauthorized",
            "no client certificate or token was provided; set one in the client configuration (--config), or \
                 pass --token-file"
                .to_owned(),
        ),
        _ => (Code::PermissionDenied, "Forbidden", why.to_owned()),
    };
    status::status(code, Problem { reason: reason.into(), message, ..Problem::default() })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::fixtures::World;
    use fairlead_proto::internal::v1::{AccessRecord, Binding, PutAccess, command};

    fn user(name: &str, groups: &[&str]) -> Identity {
        Identity::user(name, groups.iter().map(|group| (*group).to_owned()).collect())
    }

    fn bind(world: &mut World, subject: &str, role: Role, namespace: &str) {
        let binding = Binding { subject: subject.into(), role: role.name().into(), namespace: namespace.into() };
        let record = Some(AccessRecord { kind: Some(access_record::Kind::Binding(binding)) });
        world.run(command::Kind::PutAccess(PutAccess { record, create: false }));
    }

    #[test]
    fn role_applies_only_in_its_namespace() {
        let mut world = World::new();
        bind(&mut world, "user:bob", Role::Editor, "team");
        bind(&mut world, "group:ops", Role::Viewer, "");
        let state = &world.snapshot.state;
        let (bob, ann) = (user("bob", &[]), user("ann", &["ops", "other"]));
        for (identity, verb, namespace, allowed) in [
            (&bob, Verb::Read, "team", true),
            (&bob, Verb::Write, "team", true),
            (&bob, Verb::Admin, "team", false),
            (&bob, Verb::Read, "teams", false),
            (&bob, Verb::Read, "", false),
            (&ann, Verb::Read, "team", true),
            (&ann, Verb::Read, "", true),
            (&ann, Verb::Write, "team", false),
            (&user("ops", &[]), Verb::Read, "team", false),
            (&user("x", &["bob"]), Verb::Read, "team", false),
            (&user("root", &[ADMINS]), Verb::Admin, "", true),
            (&Identity::Unsecured, Verb::Admin, "", true),
            (&Identity::Anonymous, Verb::Read, "team", false),
            (&Identity::Node("bob".into()), Verb::Read, "team", false),
            (&Identity::Member("bob".into()), Verb::Read, "team", false),
        ] {
            assert_eq!(may(state, identity, (verb, namespace)).is_ok(), allowed, "{identity} {verb:?} {namespace}");
        }
        let namespace = |name: &str| Key::new(Kind::Namespace, "", name);
        assert!(may_with(state, &bob, (Verb::Read, &namespace("team"))).is_ok());
        assert!(may_with(state, &bob, (Verb::Write, &namespace("team"))).is_err());
        assert!(may_with(state, &bob, (Verb::Read, &namespace("other"))).is_err());
        let refused = may(state, &bob, (Verb::Write, "")).unwrap_err();
        assert!(refused.message().contains("fairlead auth bind user:bob --role editor"), "{refused:?}");
    }

    #[test]
    fn denies_rpc_missing_from_table() {
        let world = World::new();
        let state = &world.snapshot.state;
        for path in ["/fairlead.v1.Objects/Nothing", "/", "", "/fairlead.internal.v1.Peer/Vote"] {
            assert!(call(state, &user("root", &[ADMINS]), path).is_err(), "{path}");
        }
    }
}
