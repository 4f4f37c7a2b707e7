//! Kubernetes name validation (apimachinery's util/validation): DNS labels, subdomains, qualified names and port names.

const LABEL_ERROR: &str = "a lowercase RFC 1123 label must consist of lower case alphanumeric characters or '-', and must start and end with an alphanumeric character (e.g. 'my-name',  or '123-abc', regex used for validation is '[a-z0-9]([-a-z0-9]*[a-z0-9])?')";
const SUBDOMAIN_ERROR: &str = "a lowercase RFC 1123 subdomain must consist of lower case alphanumeric characters, '-' or '.', and must start and end with an alphanumeric character (e.g. 'example.com', regex used for validation is '[a-z0-9]([-a-z0-9]*[a-z0-9])?(\\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*')";
const QUALIFIED_NAME_ERROR: &str = "must consist of alphanumeric characters, '-', '_' or '.', and must start and end with an alphanumeric character (e.g. 'MyName',  or 'my.name',  or '123-abc', regex used for validation is '([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9]')";
const LABEL_VALUE_ERROR: &str = "a valid label must be an empty string or consist of alphanumeric characters, '-', '_' or '.', and must start and end with an alphanumeric character (e.g. 'MyValue',  or 'my_value',  or '12345', regex used for validation is '(([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9])?')";

fn too_long(max: usize) -> String {
    format!("must be no more than {max} bytes")
}

fn is_lower_alphanumeric(letter: char) -> bool {
    letter.is_ascii_lowercase() || letter.is_ascii_digit()
}

/// Returns whether `name` is an RFC 1123 label: at most 63 characters from a-z, 0-9 and '-', with no '-' at either end.
#[must_use]
pub fn is_dns1123_label(name: &str) -> bool {
    name.len() <= 63 && is_well_formed_label(name)
}

fn is_well_formed_label(name: &str) -> bool {
    name.starts_with(is_lower_alphanumeric)
        && name.ends_with(is_lower_alphanumeric)
        && name.chars().all(|letter| is_lower_alphanumeric(letter) || letter == '-')
}

/// Returns whether `name` is an RFC 1123 subdomain: labels joined by dots, at most 253 characters in total.
#[must_use]
pub fn is_dns1123_subdomain(name: &str) -> bool {
    name.len() <= 253 && name.split('.').all(is_well_formed_label)
}

/// Returns the reasons why `name` is not an RFC 1123 label.
pub fn label_problems(name: &str) -> Vec<String> {
    let mut problems = Vec::new();
    if name.len() > 63 {
        problems.push(too_long(63));
    }
    if !is_well_formed_label(name) {
        problems.push(LABEL_ERROR.to_owned());
    }
    problems
}

/// Returns the reasons why `name` is not an RFC 1123 subdomain.
pub fn subdomain_problems(name: &str) -> Vec<String> {
    let mut problems = Vec::new();
    if name.len() > 253 {
        problems.push(too_long(253));
    }
    if !name.split('.').all(is_well_formed_label) {
        problems.push(SUBDOMAIN_ERROR.to_owned());
    }
    problems
}

/// Returns the reasons why `name` cannot be a segment of a request path. Kubernetes has no limit on the length, and
/// allows control characters.
pub(crate) fn path_segment_problems(name: &str) -> Vec<String> {
    let mut problems = Vec::new();
    if name.len() > 253 {
        problems.push(too_long(253));
    }
    if matches!(name, "." | "..") || name.contains(['/', '%']) || name.contains(char::is_control) {
        problems.push("may not be '.' or '..', or contain '/', '%' or control characters".to_owned());
    }
    problems
}

fn is_well_formed_name(name: &str) -> bool {
    let is_alphanumeric = |letter: char| letter.is_ascii_alphanumeric();
    name.starts_with(is_alphanumeric)
        && name.ends_with(is_alphanumeric)
        && name.chars().all(|letter| is_alphanumeric(letter) || "-_.".contains(letter))
}

/// Returns the reasons why `text` is not a qualified name: a name with an optional subdomain prefix and '/'.
#[must_use]
pub fn qualified_name_problems(text: &str) -> Vec<String> {
    let mut problems = Vec::new();
    let mut parts = text.split('/');
    let (first, second, third) = (parts.next().unwrap_or_default(), parts.next(), parts.next());
    let name = match (second, third) {
        (None, _) => first,
        (Some(name), None) => {
            if first.is_empty() {
                problems.push("prefix part must be non-empty".to_owned());
            } else {
                problems.extend(subdomain_problems(first).into_iter().map(|problem| format!("prefix part {problem}")));
            }
            name
        }
        (Some(_), Some(_)) => {
            return vec![format!(
                "a qualified name {QUALIFIED_NAME_ERROR} with an optional DNS subdomain prefix and '/' (e.g. 'example.com/MyName')"
            )];
        }
    };
    if name.is_empty() {
        problems.push("name part must be non-empty".to_owned());
    } else if name.len() > 63 {
        problems.push(format!("name part {}", too_long(63)));
    }
    if !is_well_formed_name(name) {
        problems.push(format!("name part {QUALIFIED_NAME_ERROR}"));
    }
    problems
}

/// Returns the reason why `value` is not a valid label value, if any.
#[must_use]
pub fn label_value_problem(value: &str) -> Option<String> {
    if value.len() > 63 {
        return Some(too_long(63));
    }
    (!value.is_empty() && !is_well_formed_name(value)).then(|| LABEL_VALUE_ERROR.to_owned())
}

/// Returns the reasons why `name` is not a valid port name (IANA service name, RFC 6335).
#[must_use]
pub fn port_name_problems(name: &str) -> Vec<&'static str> {
    let mut problems = Vec::new();
    if name.len() > 15 {
        problems.push("must be no more than 15 bytes");
    }
    if name.is_empty() || !name.chars().all(|letter| is_lower_alphanumeric(letter) || letter == '-') {
        problems.push("must contain only alphanumeric characters (a-z, 0-9), and hyphens (-)");
    }
    if !name.chars().any(|letter| letter.is_ascii_lowercase()) {
        problems.push("must contain at least one letter (a-z)");
    }
    if name.contains("--") {
        problems.push("must not contain consecutive hyphens");
    }
    if name.starts_with('-') || name.ends_with('-') {
        problems.push("must not begin or end with a hyphen");
    }
    problems
}
