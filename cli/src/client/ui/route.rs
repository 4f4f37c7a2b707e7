//! The URLs of the pages. Pure.

pub use crate::client::model::page::Page;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};

/// Maximum length of a name or a query value, in characters. No object has a longer name.
pub const MAX_VALUE_CHARS: usize = 253;
const ESCAPED_IN_PATH: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.');

impl Page {
    /// Returns the page's path.
    pub fn path(&self) -> String {
        let escape = |segment| utf8_percent_encode(segment, ESCAPED_IN_PATH);
        match self {
            Self::Overview => "/".to_owned(),
            Self::Services => "/services".to_owned(),
            Self::Service(namespace, name) => format!("/services/{}/{}", escape(namespace), escape(name)),
            Self::Nodes => "/nodes".to_owned(),
            Self::Node(name) => format!("/nodes/{}", escape(name)),
        }
    }
}

/// A page and its filters. An empty filter matches everything.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Route {
    /// The page.
    pub page: Page,
    /// The text to search for.
    pub search: String,
    /// The namespace of the listed Services.
    pub namespace: String,
    /// The type of the listed Services.
    pub service_type: String,
    /// The health of the listed Services, in lower case.
    pub health: String,
    /// The index of the part of a long list to show, from 0. In the URL it counts from 1.
    pub page_index: usize,
}

impl Route {
    /// Parses a URL's path and query. Returns `None` if there is no such page. Unknown parameters are ignored.
    pub fn parse(path: &str, query: &str) -> Option<Self> {
        let decode = |segment: &str| {
            let name = percent_decode_str(segment).decode_utf8().ok()?;
            (name.chars().count() <= MAX_VALUE_CHARS).then(|| name.into_owned())
        };
        let segments: Vec<&str> = path.split('/').filter(|segment| !segment.is_empty()).collect();
        let page = match segments.as_slice() {
            [] => Page::Overview,
            ["services"] => Page::Services,
            ["services", namespace, name] => Page::Service(decode(namespace)?, decode(name)?),
            ["nodes"] => Page::Nodes,
            ["nodes", name] => Page::Node(decode(name)?),
            _ => return None,
        };
        let mut route = Self { page, ..Self::default() };
        for (key, value) in form_urlencoded::parse(query.as_bytes()) {
            let value: String = value.chars().take(MAX_VALUE_CHARS).collect();
            match &*key {
                "q" => route.search = value,
                "namespace" => route.namespace = value,
                "type" => route.service_type = value,
                "health" => route.health = value,
                "page" => route.page_index = value.parse::<usize>().unwrap_or_default().saturating_sub(1),
                _ => {}
            }
        }
        Some(route)
    }

    /// Returns the path and query.
    pub fn url(&self) -> String {
        let page = if self.page_index == 0 { String::new() } else { (self.page_index + 1).to_string() };
        let parameters = [
            ("q", &self.search),
            ("namespace", &self.namespace),
            ("type", &self.service_type),
            ("health", &self.health),
            ("page", &page),
        ];
        let given = parameters.into_iter().filter(|(_, value)| !value.is_empty());
        let query = form_urlencoded::Serializer::new(String::new()).extend_pairs(given).finish();
        if query.is_empty() { self.page.path() } else { format!("{}?{query}", self.page.path()) }
    }

    /// Returns the namespace that the page is about, if any.
    pub fn named_namespace(&self) -> Option<&str> {
        match &self.page {
            Page::Service(namespace, _) => Some(namespace),
            _ => Some(self.namespace.as_str()).filter(|namespace| !namespace.is_empty()),
        }
    }

    /// Returns the words of the search text in lower case. An item matches if it contains all of them.
    pub fn search_terms(&self) -> Vec<String> {
        self.search.split_whitespace().map(str::to_lowercase).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    #[test]
    fn parses_pages_and_filters() {
        let route = Route::parse("/services/", "q=a+b&health=failing&page=3&token=x").unwrap();
        assert_eq!((route.page_index, route.url()), (2, "/services?q=a+b&health=failing&page=3".to_owned()));
        assert_eq!(Route::parse("/services/shop/web", "page=x").unwrap().named_namespace(), Some("shop"));
        for path in ["/secrets", "/services/shop", "/nodes/a/b", "/nodes/%ff", &format!("/nodes/{}", "a".repeat(254))] {
            assert_eq!(Route::parse(path, ""), None, "{path}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]
        #[test]
        fn any_route_survives_its_url(
            path in "/(services|nodes|services/\\PC{1,9}/\\PC{1,9}|nodes/(\\PC|%2[fF5]){1,9})?",
            query in "((q|namespace|type|health|page)=(\\PC{0,9}|[0-9]{1,21})&){0,4}",
        ) {
            if let Some(route) = Route::parse(&path, &query) {
                let url = route.url();
                let (path, query) = url.split_once('?').unwrap_or((&url, ""));
                prop_assert_eq!(Route::parse(path, query), Some(route));
            }
        }
    }
}
