//! Reloading the configuration while events are in flight.

use std::fs;

use tokio::sync::Semaphore;

use super::*;
use crate::config::ActiveConfig;
use crate::engine::{EventHandlers, HandlerResponse};
use crate::gateway::ConfigReloader;
use crate::reload::{Outcome, Watcher};

#[tokio::test]
async fn an_event_in_flight_keeps_its_handler_and_the_next_uses_the_new_one() {
    let response_permits = Arc::new(Semaphore::new(0));
    let permits = Arc::clone(&response_permits);
    let old = FakeApplication::serve(move |request| {
        let permits = Arc::clone(&permits);
        async move {
            if request.method == Method::OPTIONS {
                return allow_any_origin().into_response();
            }
            permits.acquire().await.unwrap().forget();
            status(204)
        }
        .boxed()
    })
    .await;
    let new = FakeApplication::start(|_| status(204)).await;
    let handlers = old.handlers("");
    let mut changes = handlers.config_changes();
    let in_flight = tokio::spawn(handlers.user_event(&hub(), user_event("a", "hi")));
    eventually(|| old.events().len() == 1).await;
    assert!(
        handlers
            .reload(&config(&handler_config(new.address, "")))
            .unwrap()
    );
    assert!(changes.has_changed().unwrap());
    changes.mark_unchanged();
    assert_eq!(
        handlers.user_event(&hub(), user_event("a", "hi")).await,
        Ok(HandlerResponse::default())
    );
    assert_eq!(new.events().len(), 1);
    response_permits.add_permits(1);
    assert_eq!(in_flight.await.unwrap(), Ok(HandlerResponse::default()));
    assert_eq!(old.events().len(), 1);
    // Reloading the same configuration changes nothing.
    assert!(
        !handlers
            .reload(&config(&handler_config(new.address, "")))
            .unwrap()
    );
    assert!(!changes.has_changed().unwrap());
}

#[tokio::test]
async fn an_unchanged_handler_is_not_validated_again() {
    let application = FakeApplication::start(|_| status(204)).await;
    let handlers = application.handlers("");
    handlers
        .user_event(&hub(), user_event("a", "hi"))
        .await
        .unwrap();
    let both = format!(
        "{}{}",
        handler_config(application.address, ""),
        handler_config(application.address, "timeout_seconds = 1")
    );
    assert!(handlers.reload(&config(&both)).unwrap());
    handlers
        .user_event(&hub(), user_event("a", "hi"))
        .await
        .unwrap();
    assert_eq!(application.requests_with_method(&Method::OPTIONS).len(), 1);
}

#[tokio::test]
async fn a_changed_config_file_is_applied_and_an_invalid_one_is_refused_with_the_reason() {
    let old = FakeApplication::start(|_| status(204)).await;
    let new = FakeApplication::start(|_| status(204)).await;
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("oncewire.toml");
    let base_config = format!("access_key = '{KEY}'\n");
    let write = |handlers: &str| fs::write(&path, format!("{base_config}{handlers}")).unwrap();
    write(&handler_config(old.address, ""));
    let initial_config = Config::load(Some(&path), Overrides::default()).unwrap();
    let access_keys = AccessKeys::new(KEY, None).unwrap();
    let ca_file = Some("/nowhere/ca.pem".into());
    let handlers = Webhooks::trusting(
        ca_file,
        &initial_config,
        access_keys.clone(),
        Arc::default(),
    )
    .unwrap();
    let current = ActiveConfig::new(Arc::new(initial_config));
    let file = ConfigReloader::new(
        Some(path.clone()),
        Overrides::default(),
        current,
        access_keys,
        handlers.clone(),
    );
    let mut watch = Watcher::new(file, None);
    assert!(matches!(watch.poll(), Outcome::Unchanged));
    let event = async || {
        handlers
            .user_event(&hub(), user_event("a", "hi"))
            .await
            .unwrap()
    };
    for (invalid, reason) in [
        (
            "[[hubs.chat.event_handlers]]\nurl_template = \"tunnel:///x\"",
            "url_template",
        ),
        (
            "[[hubs.chat.event_handlers]]\nuser_event_pattern = \"*\"",
            "url_template",
        ),
        (
            "[[hubs.\"no hub\".event_handlers]]\nurl_template = \"http://a.example/\"",
            "no hub",
        ),
        ("not toml", "line 2"),
        (
            &handler_config(new.address, "user_event_patern = \"*\""),
            "user_event_patern",
        ),
        ("session_retention_seconds = 0", "session_retention_seconds"),
        (
            "[[hubs.chat.event_handlers]]\nurl_template = \"https://a.example/\"",
            "hubs.\"chat\".event_handlers[0]: no certificate can be read from /nowhere/ca.pem",
        ),
    ] {
        write(invalid);
        // The first poll ignores the change, because the file may be partly written.
        assert!(matches!(watch.poll(), Outcome::Unchanged), "{invalid}");
        let Outcome::Refused(error) = watch.poll() else {
            panic!("{invalid}")
        };
        assert!(error.to_string().contains(reason), "{error}");
        assert!(matches!(watch.poll(), Outcome::Unchanged));
        event().await;
    }
    assert_eq!((old.events().len(), new.events().len()), (7, 0));
    write(&handler_config(new.address, ""));
    assert!(matches!(watch.poll(), Outcome::Applied));
    event().await;
    assert_eq!((old.events().len(), new.events().len()), (7, 1));
    // This key takes effect only after a restart.
    write(&format!(
        "session_retention_seconds = 99\n{}",
        handler_config(new.address, "")
    ));
    assert!(matches!(watch.poll(), Outcome::Unchanged));
    fs::remove_file(&path).unwrap();
    assert!(matches!(
        (watch.poll(), watch.poll()),
        (Outcome::Unchanged, Outcome::Refused(_))
    ));
    event().await;
    write("");
    assert!(matches!(watch.poll(), Outcome::Applied));
    assert!(!handlers.has_connect_handler(&hub()));
}
