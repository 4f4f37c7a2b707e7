//! Decides which HTTP requests are served. Pure.
//!
//! The token keeps out other users of the host. The checks of `Host` and `Origin` keep out other web sites, including
//! those whose name resolves to the loopback address.

use http::header::{COOKIE, HOST, ORIGIN};
use http::{HeaderMap, HeaderValue, Method, Uri};
use subtle::ConstantTimeEq as _;

/// The reason why a request is not served.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// It names another host.
    Host,
    /// A page of another origin sent it.
    Origin,
    /// It is neither a GET nor a HEAD.
    Method,
    /// It has no valid token.
    Token,
}

/// The credentials of one run of the command.
pub struct Access {
    port: u16,
    token: String,
    /// The token in the URL that is passed to the browser. It is valid once, because other users can read command
    /// lines.
    launch_token: Option<String>,
}

impl Access {
    /// Creates the rules for a listener on `port`.
    pub fn new(port: u16, token: String, launch_token: Option<String>) -> Self {
        Self { port, token, launch_token }
    }

    /// Checks the rules that apply to every request, including those for the embedded files.
    ///
    /// # Errors
    /// Returns the first rule that the request breaks.
    pub fn check_source(&self, method: &Method, uri: &Uri, headers: &HeaderMap) -> Result<(), Refusal> {
        let values = |name: &str| -> Vec<&[u8]> { headers.get_all(name).iter().map(HeaderValue::as_bytes).collect() };
        // A request can name its host in the URI too. Browsers leave out the default port.
        let hosts = [values(HOST.as_str()), uri.authority().iter().map(|name| name.as_str().as_bytes()).collect()];
        let hosts = hosts.concat();
        let port = if self.port == 80 { String::new() } else { format!(":{}", self.port) };
        let mut own_hosts = ["127.0.0.1", "localhost"].into_iter().map(|name| format!("{name}{port}"));
        let is_named = |own: &String| !hosts.is_empty() && hosts.iter().all(|host| *host == own.as_bytes());
        let origin = format!("http://{}", own_hosts.find(is_named).ok_or(Refusal::Host)?);
        // Images and scripts are requested without an Origin. Another site may only link to a page.
        let is_foreign = values("sec-fetch-site").iter().any(|site| !matches!(*site, b"same-origin" | b"none"));
        let is_navigation = values("sec-fetch-dest") == [b"document"];
        if values(ORIGIN.as_str()).iter().any(|value| *value != origin.as_bytes()) || (is_foreign && !is_navigation) {
            return Err(Refusal::Origin);
        }
        if matches!(*method, Method::GET | Method::HEAD) { Ok(()) } else { Err(Refusal::Method) }
    }

    /// Checks the token in the query or the cookie. Returns the `Set-Cookie` value if the query had it.
    ///
    /// # Errors
    /// Fails if neither has a valid token.
    pub fn check_token(&mut self, uri: &Uri, headers: &HeaderMap) -> Result<Option<String>, Refusal> {
        // Cookies are shared by all ports of a host, so each port needs its own name.
        let cookie_prefix = format!("fairlead-ui-{}=", self.port);
        let mut query = form_urlencoded::parse(uri.query().unwrap_or_default().as_bytes());
        if let Some((_, given)) = query.find(|(key, _)| key == "token")
            && (is_same(&given, &self.token) || self.launch_token.take_if(|token| is_same(&given, token)).is_some())
        {
            // Lax, so that a link in a runbook or a chat works.
            return Ok(Some(format!("{cookie_prefix}{}; Path=/; HttpOnly; SameSite=Lax", self.token)));
        }
        // Other programs on this host may have set cookies that are not ASCII.
        let has_token = |header: &HeaderValue| {
            let cookies = String::from_utf8_lossy(header.as_bytes());
            let mut values = cookies.split(';').filter_map(|cookie| cookie.trim().strip_prefix(&cookie_prefix));
            values.any(|given| is_same(given, &self.token))
        };
        if headers.get_all(COOKIE).iter().any(has_token) { Ok(None) } else { Err(Refusal::Token) }
    }
}

fn is_same(given: &str, token: &str) -> bool {
    given.as_bytes().ct_eq(token.as_bytes()).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn access() -> Access {
        Access::new(7480, "secret".into(), Some("launch".into()))
    }

    fn headers(lines: &str) -> HeaderMap {
        let pairs = lines.lines().filter_map(|line| line.split_once(": "));
        pairs.map(|(name, value)| (name.parse().unwrap(), HeaderValue::from_bytes(value.as_bytes()).unwrap())).collect()
    }

    #[test]
    fn refuses_other_hosts_origins_and_methods() {
        for (lines, expected) in [
            ("host: 127.0.0.1:7480", Ok(())),
            ("host: localhost:7480\norigin: http://localhost:7480\nsec-fetch-site: same-origin", Ok(())),
            ("host: localhost:7480\nsec-fetch-site: cross-site\nsec-fetch-dest: document", Ok(())),
            ("", Err(Refusal::Host)),
            ("host: example.test:7480", Err(Refusal::Host)),
            ("host: 127.0.0.1:7481", Err(Refusal::Host)),
            ("host: 127.0.0.1:7480\nhost: example.test", Err(Refusal::Host)),
            ("host: 127.0.0.1:7480\norigin: http://127.0.0.1:8000", Err(Refusal::Origin)),
            ("host: 127.0.0.1:7480\norigin: null", Err(Refusal::Origin)),
            ("host: 127.0.0.1:7480\nsec-fetch-site: same-site\nsec-fetch-dest: iframe", Err(Refusal::Origin)),
        ] {
            assert_eq!(access().check_source(&Method::GET, &Uri::default(), &headers(lines)), expected, "{lines}");
        }
        let own = headers("host: 127.0.0.1:7480");
        assert_eq!(access().check_source(&Method::POST, &Uri::default(), &own), Err(Refusal::Method));
        let absolute = Uri::from_static("http://example.test/");
        assert_eq!(access().check_source(&Method::GET, &absolute, &own), Err(Refusal::Host));
    }

    #[test]
    fn accepts_the_token_always_and_the_launch_token_once() {
        let mut access = access();
        let mut check = |uri: &str, lines: &str| access.check_token(&uri.parse().unwrap(), &headers(lines));
        let cookie = Ok(Some("fairlead-ui-7480=secret; Path=/; HttpOnly; SameSite=Lax".to_owned()));
        for uri in ["/", "/?token=", "/?token=secre", "/?token=secrets"] {
            assert_eq!(check(uri, "cookie: fairlead-ui-7480=launch; fairlead-ui-1=secret"), Err(Refusal::Token));
        }
        assert_eq!(check("/?token=launch", ""), cookie);
        assert_eq!(check("/?token=launch", ""), Err(Refusal::Token));
        assert_eq!(check("/nodes?q=a&token=secret", ""), cookie);
        assert_eq!(check("/?token=launch", "cookie: name=Zoë; fairlead-ui-7480=secret"), Ok(None));
    }
}
