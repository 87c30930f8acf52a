//! Cookies that event handlers set for sessions.

use super::*;
use crate::engine::EventHandlers;

#[tokio::test]
async fn a_session_sends_only_cookies_set_by_its_own_successful_responses() {
    let application = FakeApplication::serve(|request| {
        let (code, cookie) = match (&request.method, &*request.path) {
            (&Method::OPTIONS, _) => (200, "from=validation"),
            (_, "/connect") => (204, "node=1"),
            _ if request.body == "fail" => (400, "from=failure"),
            _ => (204, "more=2"),
        };
        let mut response = status(code);
        let headers = response.headers_mut();
        headers.insert("set-cookie", cookie.parse().unwrap());
        headers.insert("webhook-allowed-origin", "*".parse().unwrap());
        std::future::ready(response).boxed()
    })
    .await;
    let handlers = application.handlers("");
    let last_cookie = || {
        application
            .events()
            .pop()
            .unwrap()
            .header("cookie")
            .map(str::to_owned)
    };
    let event =
        async |id: &str, text: &str| drop(handlers.user_event(&hub(), user_event(id, text)).await);
    handlers.connect(connect_request("a"), None).await.unwrap();
    assert_eq!(last_cookie(), None);
    event("a", "fail").await;
    assert_eq!(last_cookie().as_deref(), Some("node=1"));
    event("a", "x").await;
    assert_eq!(last_cookie().as_deref(), Some("node=1"));
    event("b", "x").await;
    assert_eq!(last_cookie(), None);
    event("a", "x").await;
    let cookies = last_cookie().unwrap();
    let mut cookies: Vec<_> = cookies.split("; ").collect();
    cookies.sort_unstable();
    assert_eq!(cookies, ["more=2", "node=1"]);
    handlers.disconnected(&hub(), disconnected("a")).await;
    assert!(last_cookie().is_some());
    event("a", "x").await;
    assert_eq!(last_cookie(), None);
}
