//! Shows what fills an outbox from outside: subscriptions at a broker, and capture from the write-ahead log.

use maud::{Html, html};
use outbox_pg::wal::CaptureStatus;

use super::widgets::{NO_NOTE, Tone, badge, card, table, text, text_with_code};
use super::{format, problems};
use crate::admin::subscription::{Subscription, SubscriptionState};
use crate::problems::{Code, Problem};

pub(super) fn subscriptions_card(subscriptions: &[Subscription]) -> Html {
    let rows = subscriptions.iter().map(|subscription| {
        [text_with_code(&subscription.description), subscription_state(subscription), subscription_lag(subscription)]
    });

    html! {
        #source { (card("Source", NO_NOTE, table(["Subscription", "State", "At the broker"], rows))) }
    }
}

pub(super) fn subscription_state(subscription: &Subscription) -> Html {
    let state = match subscription.state {
        SubscriptionState::Receiving => badge(Tone::Good, "Receiving"),
        SubscriptionState::StandingBy => badge(Tone::Warn, "Standing by"),
        SubscriptionState::NotReceiving if subscription.is_starting() => return badge(Tone::Warn, "Starting"),
        SubscriptionState::NotReceiving => badge(Tone::Bad, "Not receiving"),
    };

    html! {
        (state)
        @if let Some(cause) = &subscription.problem { small { (text_with_code(cause)) } }
    }
}

pub(super) fn subscription_lag(subscription: &Subscription) -> Html {
    text(&format::or_dash(subscription.lag, format::number))
}

/// `problems` are all those of the outbox.
pub(super) fn capture_card(capture: &CaptureStatus, problems: &[Problem]) -> Html {
    let row = [
        html! { strong #capture { (text(capture.slot.as_deref().unwrap_or_default())) } },
        capture_state(problems),
        html! { (format::or_dash(capture.lag_bytes, format::bytes)) },
        html! { (format::or_dash(capture.retained_bytes, format::bytes)) },
    ];
    card("Capture", NO_NOTE, table(["Slot", "State", "Lag", "Retained WAL"], [row]))
}

pub(super) fn capture_state(problems: &[Problem]) -> Html {
    match problems.iter().find(|problem| matches!(problem.code, Code::CaptureHalted | Code::CaptureStopped)) {
        Some(problem) => problems::cell(problem),
        None => badge(Tone::Good, "running"),
    }
}

#[cfg(test)]
mod tests {
    use outbox_core::SourceReport;

    use super::*;
    use crate::problems::NOT_RECEIVING_YET;

    fn state_with(problem: &str) -> String {
        let mut report = SourceReport::default();
        report.problem = Some(problem.to_owned());
        subscription_state(&Subscription::combine([report])[0]).into_string()
    }

    #[test]
    fn starting_subscription_is_not_shown_as_a_failure() {
        let starting = state_with(NOT_RECEIVING_YET);
        assert!(starting.contains("Starting") && !starting.contains("receiving"), "{starting}");

        let failing = state_with("connection refused");
        assert!(failing.contains("Not receiving") && failing.contains("connection refused"), "{failing}");
    }
}
