//! Top-level handlers, which are set up for a hub at its first event and dropped when it is idle.

use super::*;
use crate::engine::{ConnectError, EventError, EventHandlers};
use crate::events::active::{ACTIVE_HUBS_MAX, IDLE_TIMEOUT};

/// One handler for all hubs, with two events in flight for each. Nothing listens at its address.
const GENERAL: &str = "http_connections_max = 1\n\
                       [[event_handlers]]\nurl_template = 'http://127.0.0.1:1/{hub}'\n\
                       user_event_pattern = '*'\nsystem_events = ['connect', 'disconnected']\n";

fn hub_count(handlers: &Webhooks) -> usize {
    handlers.0.active.lock().hub_count()
}

/// Begins an event in the hub with this number, and abandons it.
fn use_hub(handlers: &Webhooks, number: usize) {
    let hub = HubName::new(&format!("invented{number}")).unwrap();
    drop(handlers.user_event(&hub, user_event("a", "hi")));
}

#[tokio::test(start_paused = true)]
async fn a_handler_is_set_up_at_its_first_event_and_dropped_when_idle() {
    let handlers = webhooks(GENERAL);
    assert!(handlers.has_connect_handler(&hub()) && handlers.has_disconnected_handler(&hub()));
    assert_eq!(hub_count(&handlers), 0);
    use_hub(&handlers, 1);
    use_hub(&handlers, 2);
    tokio::time::advance(IDLE_TIMEOUT - Duration::from_secs(1)).await;
    use_hub(&handlers, 3);
    assert_eq!(hub_count(&handlers), 3);
    tokio::time::advance(Duration::from_secs(1)).await;
    use_hub(&handlers, 3);
    assert_eq!(hub_count(&handlers), 1);
}

#[tokio::test(start_paused = true)]
async fn a_handler_in_use_keeps_its_limit_through_a_flood_of_names_idleness_and_a_reload() {
    let handlers = webhooks(GENERAL);
    let send = || handlers.user_event(&hub(), user_event("a", "hi"));
    let _in_flight = [send(), send()];
    assert_eq!(send().await, Err(EventError::Busy));

    for number in 0..ACTIVE_HUBS_MAX + 100 {
        use_hub(&handlers, number);
    }
    assert_eq!(hub_count(&handlers), ACTIVE_HUBS_MAX);
    assert_eq!(send().await, Err(EventError::Busy));

    tokio::time::advance(IDLE_TIMEOUT).await;
    for _ in 0..ACTIVE_HUBS_MAX {
        use_hub(&handlers, 0);
    }
    assert_eq!(hub_count(&handlers), 2);
    assert_eq!(send().await, Err(EventError::Busy));

    let changed = config(&format!("{GENERAL}[hubs.other]\nevent_handlers = []"));
    assert!(handlers.reload(&changed).unwrap());
    assert_eq!(send().await, Err(EventError::Busy));
}

#[tokio::test]
async fn a_hub_whose_name_makes_the_url_too_long_admits_nobody() {
    let handlers = webhooks(&GENERAL.replace("{hub}", &"{hub}".repeat(1000)));
    let mut request = connect_request("a");
    request.hub = HubName::new(&"h".repeat(100)).unwrap();
    let outcome = handlers.connect(request, None).await;
    assert!(matches!(outcome, Err(ConnectError::Failed)));
    let failures = &handlers.0.context.counters.events_failed;
    assert!(failures.iter().any(|count| count == ("invalid_request", 1)));
}
