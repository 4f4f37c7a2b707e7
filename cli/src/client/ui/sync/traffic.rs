//! Asks for the connections to the Services of each open page.

use super::Link;
use crate::client::model::services::has_rules;
use crate::client::traffic::total;
use crate::client::ui::route::Page;
use crate::client::ui::shared::now_ms;
use fairlead_proto::model::traffic::MAX_WINDOW_SECONDS;
use fairlead_proto::v1::{GetTrafficRequest, ListDenialsRequest};
use futures::{StreamExt as _, stream};
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;
use tokio::time::Instant;

/// The time between two points of a plot.
const INTERVAL: Duration = Duration::from_secs(2);
/// The time between two updates of a list of Services.
const LIST_INTERVAL: Duration = Duration::from_secs(5);
/// A plot outlasts its page by this long. A browser closes the stream of a page while its tab is hidden.
const RETENTION: Duration = Duration::from_secs(600);
/// A page lists the denials of the last hour.
const DENIAL_SECONDS: u32 = 60 * 60;
/// Maximum number of plots of closed pages.
const MAX_RETAINED: usize = 64;
/// Maximum number of Services that are asked for at once.
const MAX_CONCURRENT: usize = 4;

impl Link<'_> {
    /// Keeps the model's traffic current for the open pages.
    pub(super) async fn poll_traffic(&self) -> Infallible {
        tokio::join!(self.poll_service_figures(), self.poll_totals()).0
    }

    async fn poll_totals(&self) -> Infallible {
        loop {
            if !self.shared.open_pages().iter().any(|page| matches!(page, Page::Overview | Page::Services)) {
                self.shared.model().totals.clear();
                self.idle().await;
                continue;
            }
            let request = GetTrafficRequest { window_seconds: MAX_WINDOW_SECONDS, ..GetTrafficRequest::default() };
            let report = self.server.traffic(request).await.unwrap_or_default();
            self.shared.update(|model| model.set_totals(report));
            tokio::time::sleep(LIST_INTERVAL).await;
        }
    }

    async fn poll_service_figures(&self) -> Infallible {
        let retained = self.shared.model().traffic.keys().cloned().collect::<Vec<_>>();
        let mut asked_at: BTreeMap<Page, Instant> = retained.into_iter().map(|page| (page, Instant::now())).collect();
        loop {
            let open = self.shared.open_pages();
            let has_room = asked_at.len() <= MAX_RETAINED;
            asked_at.retain(|page, time| open.contains(page) || (has_room && time.elapsed() < RETENTION));
            self.shared.model().traffic.retain(|page, _| asked_at.contains_key(page));

            let is_due = |page: &Page| asked_at.get(page).is_none_or(|time| time.elapsed() >= INTERVAL);
            let due: Vec<Page> = open.into_iter().filter(|page| is_due(page) && self.has_connections(page)).collect();
            asked_at.extend(due.iter().map(|page| (page.clone(), Instant::now())));
            stream::iter(due).for_each_concurrent(MAX_CONCURRENT, |page| self.fetch_traffic(page)).await;
            self.idle().await;
        }
    }

    /// Returns whether `page` shows a Service whose connections pass the nodes' rules.
    fn has_connections(&self, page: &Page) -> bool {
        let Page::Service(namespace, name) = page else { return false };
        let model = self.shared.model();
        model.objects.service(namespace, name).is_some_and(|entry| has_rules(entry) && !entry.spec().is_headless())
    }

    async fn fetch_traffic(&self, page: Page) {
        let Page::Service(namespace, service) = &page else { return };
        let ask = |window_seconds| {
            let request = GetTrafficRequest { namespace: namespace.clone(), service: service.clone(), window_seconds };
            self.server.traffic(request)
        };
        // The shortest window reaches back to the nodes' previous reading, which the previous point has caused.
        let counts = async { tokio::try_join!(ask(1), ask(MAX_WINDOW_SECONDS)) };
        let request = ListDenialsRequest {
            namespace: namespace.clone(),
            service: service.clone(),
            since_seconds: DENIAL_SECONDS,
        };
        let (result, denials) = tokio::join!(counts, self.server.denials(request));
        self.shared.update(|model| {
            let traffic = model.traffic.entry(page.clone()).or_default();
            traffic.denials = denials.unwrap_or_default();
            match result {
                Ok((current, last_minute)) => {
                    let rates = total(&current);
                    traffic.record(rates.connections_per_second, rates.failures_per_second, last_minute, now_ms());
                }
                Err(failure) => traffic.record_error(failure.text()),
            }
        });
    }
}
