//! Parses the one-line probe syntax of units and container labels. Does no I/O.

use serde_json::{Value, json};

const SYNTAX: &str =
    "http:[PORT]/PATH, https:[PORT]/PATH, tcp:[PORT], half-open:[PORT], grpc:[PORT][/SERVICE] or exec:COMMAND";

/// Parses one of the forms in `SYNTAX` into a probe as a workload file has it. The port defaults to `default_port`.
///
/// # Errors
/// Returns a one-line message if the value has none of the forms.
pub fn parse(value: &str, default_port: Option<u16>) -> Result<Value, String> {
    let (handler, rest) = value.split_once(':').unwrap_or((value, ""));
    let port = |text: &str| match text.parse::<u16>() {
        _ if text.is_empty() => default_port
            .map(Value::from)
            .ok_or_else(|| format!("Probe={value}: no port is given; add one to the probe or set Port")),
        Ok(number) => Ok(number.into()),
        Err(_) => Ok(text.into()),
    };
    match handler {
        "http" | "https" | "tcp" | "half-open" | "grpc" if rest.starts_with("//") => {
            let url = rest.trim_start_matches('/');
            let (authority, path) = url.split_at(url.find('/').unwrap_or(url.len()));
            let number = authority.rsplit_once(':').map_or("", |(_, number)| number);
            Err(format!(
                "Probe={value} is a URL, but a probe goes to the pod's own address: write {handler}:{number}{path}"
            ))
        }
        "http" | "https" => {
            let (number, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
            let path = if path.is_empty() { "/" } else { path };
            Ok(json!({"httpGet": {"scheme": handler.to_ascii_uppercase(), "port": port(number)?, "path": path}}))
        }
        "tcp" => Ok(json!({"tcpSocket": {"port": port(rest)?}})),
        "half-open" => Ok(json!({"tcpSocket": {"port": port(rest)?, "halfOpen": true}})),
        "grpc" => {
            let (number, service) = rest.split_once('/').unwrap_or((rest, ""));
            Ok(json!({"grpc": {"port": port(number)?, "service": service}}))
        }
        "exec" if !rest.trim().is_empty() => {
            let command = shlex::split(rest).ok_or_else(|| format!("Probe={value}: unterminated quote"))?;
            Ok(json!({"exec": {"command": command}}))
        }
        _ => Err(format!("Probe={value} is invalid: expected {SYNTAX}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refuses_a_url_and_gives_the_right_form() {
        for (url, form) in [("http://localhost:8080/healthz", "http:8080/healthz"), ("grpc://[::1]:9000", "grpc:9000")]
        {
            assert!(parse(url, Some(80)).unwrap_err().ends_with(&format!("write {form}")), "{url}");
            assert!(parse(form, None).is_ok());
        }
    }
}
