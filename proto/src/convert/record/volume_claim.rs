//! The rules of PersistentVolumeClaims.

use super::field::{Field, fill, mapping};
use super::quantity::{self, Quantity};
use super::{Rules, selector};
use crate::model::{Invalid, names};
use crate::v1::Object;
use serde_json::{Value, json};

const ONE_POD: &str = "ReadWriteOncePod";
const ACCESS_MODES: [&str; 4] = ["ReadOnlyMany", "ReadWriteMany", "ReadWriteOnce", ONE_POD];

pub const VOLUME_CLAIM: Rules = Rules {
    default,
    validate,
    validate_update,
    // Nothing would ever bind a pending claim, and Helm and Terraform wait until a claim is bound.
    initial_status: || json!({"phase": "Bound"}),
};

fn default(fields: &mut Value) {
    let spec = mapping(fields, "spec");
    fill(spec, json!({"volumeMode": "Filesystem"}));
    selector::default(spec, "selector");
    if let Some(size) = spec.pointer_mut("/resources/requests/storage").filter(|size| size.is_number()) {
        *size = size.to_string().into();
    }
}

fn validate(_: &Object, root: &Field<'_>, problems: &mut Vec<Invalid>) {
    let spec = root.get("spec");
    let modes = spec.get("accessModes");
    modes.check_present(problems);
    let listed: Vec<&str> = modes.items().iter().map(Field::text).collect();
    if let Some(mode) = listed.iter().find(|mode| !ACCESS_MODES.contains(mode)) {
        problems.push(Invalid::not_supported(&modes.path, mode, &ACCESS_MODES));
    } else if listed.contains(&ONE_POD) && listed.iter().any(|mode| *mode != ONE_POD) {
        problems.push(modes.forbidden("ReadWriteOncePod cannot be combined with other modes"));
    }
    // Kubernetes reports the size under this path.
    let size = Field { path: "spec.resources[storage]".to_owned(), ..spec.get("resources.requests.storage") };
    if !matches!(quantity::parse(size.text()), Some(Quantity::Fraction | Quantity::Whole(1..))) {
        problems.push(size.invalid("`requests.storage` must be a quantity greater than 0, such as 1Gi"));
    }
    let class = spec.get("storageClassName");
    if !class.text().is_empty() {
        class.check_text(names::subdomain_problems, problems);
    }
    spec.get("volumeMode").check_one_of(&["Block", "Filesystem"], problems);
    selector::validate(&spec.get("selector"), problems);
}

fn validate_update(new: &Field<'_>, old: &Field<'_>, problems: &mut Vec<Invalid>) {
    let (new, old) = (new.get("spec"), old.get("spec"));
    for name in ["accessModes", "selector", "volumeMode"] {
        if new.get(name).value != old.get(name).value {
            problems.push(new.forbidden(&format!("`{name}` is immutable")));
        }
    }
}
