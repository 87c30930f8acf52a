//! Writes the files of a new release. `coverage.rs` checks which kinds of records and state they have.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use serde_json::{Value, json};

use super::application::*;
use super::handler::{CUSTOM_SUBPROTOCOL, Handler};
use super::release::{HubNotes, Notes, Release};
use super::storage::{Backend, Storage};
use super::{CHECKPOINTED, HUBS, emptied, prelude, second_version};
use crate::cluster::nodes::Node;
use crate::support::*;

/// A log of more than 1 MiB gets a checkpoint once it is idle, and outgrows its retention.
const FILLER_MESSAGES: usize = 24;
const FILLER_MESSAGE_BYTES: usize = 64 << 10;
/// More revocations than a page has.
const REVOCATIONS: usize = 70;
/// The transactions of 100 jobs that wait behind a lease. A page of held messages has about 600, but its end is random.
const HELD_TRANSACTIONS: usize = 25;

/// Adds the files of one store to `release`.
pub async fn write(backend: Backend, release: &Release) {
    let storage = Storage::empty(backend);
    let handler = Handler::ignoring(&["pat", "ray"]).await;
    let settings = release.settings();
    let start =
        async |name| Node::start(&mut storage.serve_for_story(name, &settings, &handler)).await;
    let application =
        |gateway: &Node, hub| Application::new(gateway.address, hub, now_unix_seconds());

    let mut notes = prelude::write(&storage, &settings, &handler)
        .await
        .into_iter();
    let gateway = start("first").await;
    let emptied_notes = emptied::write(&gateway).await;
    let mut stories = HUBS.map(|hub| Story {
        application: application(&gateway, hub),
        notes: notes.next().unwrap(),
    });
    for story in &mut stories {
        story.begin(&handler).await;
    }
    let gateway = if backend == Backend::Nats {
        let second = start("second").await;
        for story in &stories {
            let moved = application(&second, story.application.hub);
            moved.resume(&story.notes, "eve").await.drain().await;
        }
        gateway.stop().await;
        second
    } else {
        gateway.stop().await;
        start("second").await
    };
    for story in &mut stories {
        story.application = application(&gateway, story.application.hub);
    }
    let [checkpointed, logged] = &mut stories;
    tokio::join!(checkpointed.end(), logged.end());
    gateway.stop().await;

    let hubs = stories.map(|story| (story.application.hub.to_owned(), story.notes));
    let mut notes = Notes {
        stopped_at: now_unix_seconds() + 1,
        hubs: BTreeMap::from(hubs),
    };
    notes.hubs.insert(emptied::HUB.to_owned(), emptied_notes);
    release.save_notes(backend.name(), &notes);
    storage.pack(&release.archive(backend.name())).await;
}

/// What happens in one hub.
struct Story {
    application: Application,
    notes: HubNotes,
}

impl Story {
    /// The part before the gateway is replaced.
    async fn begin(&mut self, handler: &Handler) {
        let damage = json!({"lost": 1});
        self.application
            .wait_for("subscriptions/damaged", damage)
            .await;
        let mut ann = self.open("ann", Token::user("ann").group("room")).await;
        self.fence_producer().await;
        let bob = self.publish_as_client().await;
        self.call_handler_and_stream(bob).await;
        self.lose_acks(&mut ann).await;
        // Ann makes no further request, so her ack floor gets a record of its own.
        ann.send(sequence_ack(1)).await;

        self.publish_as_application().await;
        self.change_rights().await;
        self.fill_history().await;
        self.end_streams_in_history().await;
        self.gather_members().await;
        self.let_message_expire().await;
        self.queue_jobs().await;
        self.replay_and_import_jobs().await;
        self.import_question().await;
        self.end_sessions(handler).await;
        self.ask_for_tombstones(handler).await;
        self.leave_gaps().await;
        self.suspend_session().await;
        self.hold_and_purge_jobs().await;
    }

    /// The part on the second gateway.
    async fn end(&mut self) {
        // Without a role, this token takes the group of the first one away.
        let token = Token::bare().named("eve").group("renewed");
        self.application.renew(&self.notes, "eve", token).await;
        self.age_ack_ids().await;
        second_version::write(&self.application, &mut self.notes).await;

        let token = Token::user("will").role("oncewire.subscribe");
        let token = token.claim("iat", json!(self.application.started_at));
        let mut worker = self.open("will", token).await;
        let subscribe = json!({"type": "subscribe", "subscription": "spare", "credit": 1, "worker": "will", "ackId": 1});
        worker.request_ok(subscribe).await;
        self.application.send("groups/spare", "taken").await;
        skip_to(&mut worker, json!({"data": "taken"})).await;

        let _frozen_worker = self.let_lease_run_out().await;

        if self.application.hub == CHECKPOINTED {
            self.send_filler().await;
        }
        self.hide_retained_messages().await;
        if self.application.hub == CHECKPOINTED {
            self.wait_for_checkpoints().await;
        }
        self.application.send("groups/retained", "retained").await;
        self.application.send("groups/room", "last").await;
        self.take_notes().await;
    }

    async fn open(&mut self, user: &str, token: Token) -> Socket {
        let socket = self.application.open(token).await;
        self.notes.add_session(user, &socket);
        socket
    }

    /// Sends a request without a body.
    async fn call(&self, method: &'static str, path: &str) -> Value {
        self.application.call(method, path, Value::Null).await
    }

    async fn fence_producer(&mut self) {
        for _ in 0..2 {
            let response = self.call("POST", "producers/billing/:fence").await;
            self.notes.fenced_producer = self.notes.producer.clone();
            self.notes.producer = response["producer"].as_str().unwrap().to_owned();
        }
    }

    async fn publish_as_client(&mut self) -> Socket {
        let role = format!("oncewire.producer.{}", self.notes.producer);
        let token = Token::user("bob").role(&role).group("own");
        let mut bob = self.open("bob", token).await;
        let messages = json!([
            {"group": "room", "dataType": "json", "data": {"n": 1}},
            {"group": "room", "dataType": "binary", "data": "AAH/"},
        ]);
        for request in [
            publish("room", 1, "acknowledged"),
            publish_with_id(2, "with a message id"),
            json!({"type": "transaction", "ackId": 3, "messages": messages}),
            join("left", 4),
            leave("left", 5),
            json!({"type": "event", "event": "remember", "ackId": 6, "dataType": "text", "data": "me"}),
        ] {
            let ack = ack_of(&mut bob, request.clone()).await;
            assert_eq!(ack["success"], true, "{ack}");
            self.notes.executed.push((request, ack));
        }
        assert_eq!(outcome(&mut bob, join("left", 4)).await, "Duplicate");
        bob
    }

    async fn call_handler_and_stream(&self, mut bob: Socket) {
        assert_eq!(invoke(&mut bob).await["success"], true);
        for id in ["open", "ended"] {
            let stream = json!({"streamId": id, "idleTimeoutMs": 3_600_000});
            let start = json!({"type": "sendToGroup", "group": "own", "stream": stream, "noEcho": true, "ttlSeconds": 300});
            bob.send(start).await;
            skip_to(&mut bob, json!({"type": "streamAck", "streamId": id})).await;
            write_part(&mut bob, id, 1).await;
        }
        bob.send(json!({"type": "streamEnd", "streamId": "ended"}))
            .await;
        skip_to(&mut bob, json!({"type": "streamClosed"})).await;
        bob.cut();
    }

    /// Bob reads neither ack. He retries the first publish under a new ack id, and leaves the second to the reader.
    async fn lose_acks(&self, ann: &mut Socket) {
        let mut bob = self.application.resume(&self.notes, "bob").await;
        bob.send(publish("room", 7, "retried")).await;
        skip_to(ann, json!({"data": "retried"})).await;
        bob.cut();
        let mut bob = self.application.resume(&self.notes, "bob").await;
        let retry = publish("room", 8, "retried");
        assert_eq!(outcome(&mut bob, retry).await, "Duplicate");
        bob.send(publish("room", 9, "unconfirmed")).await;
        skip_to(ann, json!({"data": "unconfirmed"})).await;
        bob.cut();
    }

    async fn publish_as_application(&mut self) {
        let application = &self.application;
        assert_eq!(application.send_with_request_id().await.status, 202);
        self.notes.first_sent = httpdate::fmt_http_date(SystemTime::now());
        assert_eq!(application.add_newcomer(&self.notes).await.status, 404);
        application.send("users/ann", "to a user").await;
        let filtered = ":send?filter=%27room%27%20in%20groups";
        application.call("POST", filtered, json!("filtered")).await;

        let open = application.append("open", 1, "Hel", false).await;
        let ended = application.append("ended", 1, "whole", true).await;
        assert_eq!((open.status, ended.status), (200, 200));
        let cancel = "groups/room/streams/cancelled/:cancel?pendingSeconds=86400";
        self.call("POST", cancel).await;
    }

    async fn change_rights(&mut self) {
        let token = Token::bare()
            .named("cat")
            .role("webpubsub.joinLeaveGroups.diary.*")
            .role("webpubsub.sendToGroup.allowed");
        let mut cat = self.open("cat", token).await;
        let id = cat.identity().connection_id;
        for (method, permission, group) in [
            ("PUT", "joinLeaveGroup", "granted"),
            ("PUT", "sendToGroup", "granted"),
            ("DELETE", "joinLeaveGroup", "diary.denied"),
        ] {
            let path = format!("permissions/{permission}/connections/{id}?targetName={group}");
            self.call(method, &path).await;
        }
        cat.request_ok(join("granted", 1)).await;
        self.call("PUT", "users/cat/groups/added").await;
        self.call("PUT", "users/cat/groups/removed").await;
        self.call("DELETE", "users/cat/groups/removed").await;
        cat.cut();

        self.open("eve", Token::user("eve").group("taken"))
            .await
            .cut();
        self.notes.revoked_token_time = self.application.started_at - 60;
        let token = Token::user("dan").group("kept");
        let token = token.claim("iat", json!(self.notes.revoked_token_time));
        self.open("dan", token).await.cut();
        self.call("POST", "users/dan/:revokeTokens").await;

        // It expires while the courier's ack ids age.
        let token = Token::user("tom").claim("exp", json!(now_unix_seconds() + 60));
        let tom = self.application.handshake().session(RELIABLE, &token).await;
        self.notes.add_session("tom", &tom);
        tom.cut();
    }

    async fn fill_history(&self) {
        let application = &self.application;
        for text in ["pruned", "older", "newer"] {
            application.send("groups/diary.kept", text).await;
        }
        application.send("groups/diary.deleted", "deleted").await;
        self.call("POST", "groups/diary.deleted/:deleteHistory")
            .await;
        let path = "groups/diary.brief/:send?messageTtlSeconds=300";
        application.call("POST", path, json!("brief")).await;

        let mut cat = application.resume(&self.notes, "cat").await;
        cat.send(json!({"type": "joinGroup", "group": "diary.brief", "rewind": "1"}))
            .await;
        let join = json!({"type": "joinGroup", "group": "diary.kept", "rewind": "2", "ackId": 2});
        assert_eq!(ack_of(&mut cat, join).await["rewound"], 2);
        cat.cut();
    }

    /// One stream is aborted. Another is pruned although its last part is newer than a message that stays.
    async fn end_streams_in_history(&self) {
        let application = &self.application;
        let abort = json!({"error": {"message": "gave up", "userErrorCode": "E1"}});
        let aborted = "diary.aborted/streams/aborted";
        assert_eq!(
            application
                .append_to(aborted, 1, "half", abort)
                .await
                .status,
            200
        );

        let pruned = "diary.gaps/streams/pruned";
        for (from, text) in [(1, "between"), (2, "after")] {
            let end = json!({"end": from == 2});
            assert_eq!(
                application
                    .append_to(pruned, from, "part", end)
                    .await
                    .status,
                200
            );
            application.send("groups/diary.gaps", text).await;
        }
    }

    /// Fay is away, and the group `lobby.crowded` has too many members for presence.
    async fn gather_members(&mut self) {
        let mut watcher = self.open("walt", Token::user("walt")).await;
        ack_of(&mut watcher, join("lobby.quiet!presence", 1)).await;
        ack_of(&mut watcher, join("lobby.crowded!presence", 2)).await;
        for user in ["guy", "hal"] {
            let token = Token::user(user).group("lobby.crowded");
            self.open(user, token).await.cut();
        }
        skip_to(&mut watcher, json!({"data": {"event": "suspended"}})).await;

        let mut fay = self
            .open("fay", Token::user("fay").group("tracked.a"))
            .await;
        let mut request = join("lobby.quiet", 1);
        request["metadata"] = json!({"name": "Fay"});
        fay.request_ok(request).await;
        fay.cut();
        let away = json!({"data": {"event": "away", "userId": "fay"}});
        skip_to(&mut watcher, away).await;
    }

    /// Guy has no socket while the message's time-to-live passes.
    async fn let_message_expire(&self) {
        let application = &self.application;
        let path = "users/guy/:send?messageTtlSeconds=1";
        application.call("POST", path, json!("expired")).await;
        tokio::time::sleep(Duration::from_secs(2)).await;
        application.send("users/guy", "fresh").await;
        let mut guy = application.resume(&self.notes, "guy").await;
        let fresh = skip_to(&mut guy, json!({"data": "fresh"})).await;
        guy.send(sequence_ack(fresh["sequenceId"].as_u64().unwrap()))
            .await;
        guy.drain().await;
        guy.cut();
    }

    /// Leaves the ordered subscription `jobs` with a job in each state.
    async fn queue_jobs(&mut self) {
        let application = &self.application;
        let settings = json!({"groups": ["job.*"], "ordered": true, "ackWaitSeconds": 43_200, "backlogMax": 1_000});
        application
            .call("PUT", "subscriptions/jobs", settings)
            .await;
        for (group, text) in [
            ("groups/job.a", "completed"),
            ("groups/job.b", "leased"),
            ("groups/job.b", "held"),
            ("groups/job.c", "dead"),
            ("groups/job.d", "delayed"),
        ] {
            application.send(group, text).await;
        }
        let jobs = application.pull("jobs", 4).await;
        let [completed, leased, dead, delayed] = &jobs[..] else {
            unreachable!()
        };
        let settlements = json!([
            {"subscription": "jobs", "delivery": completed["delivery"]["id"], "outcome": "complete"},
            {"subscription": "jobs", "delivery": dead["delivery"]["id"], "outcome": "deadLetter", "reason": "unreadable"},
        ]);
        let output = json!({"group": "room", "data": "output"});
        let transaction = json!({"settle": settlements, "messages": [output]});
        application.call("POST", ":transaction", transaction).await;
        self.notes.lease = leased["delivery"]["id"].as_str().unwrap().to_owned();
        assert_eq!(
            application.append_under_lease(&self.notes, 1).await.status,
            200
        );
        // The job stays delayed when it is due, because no worker asks for it.
        let settlement = json!({"outcome": "abandon", "delaySeconds": 1, "reason": "busy"});
        application.settle(delayed, settlement).await;
        application.send("groups/job.e", "waiting").await;
    }

    async fn replay_and_import_jobs(&self) {
        let application = &self.application;
        let path = "subscriptions/spare";
        let settings = json!({"groups": ["spare"], "ackWaitSeconds": 1, "deliveriesMax": 1});
        application.call("PUT", path, settings).await;
        application.send("groups/spare", "purged").await;
        application.pull("spare", 1).await;
        application.wait_for(path, json!({"dead": 1})).await;
        let settings = json!({"ackWaitSeconds": 43_200});
        application.call("PATCH", path, settings).await;
        self.call("POST", "subscriptions/spare/:replay").await;
        let jobs = application.pull("spare", 1).await;
        application
            .settle(&jobs[0], json!({"outcome": "release"}))
            .await;
        self.call("POST", "subscriptions/spare/:purge?state=delayed")
            .await;

        for text in ["first", "second"] {
            application.send("groups/archive", text).await;
        }
        let path = "subscriptions/imported";
        let settings = json!({"groups": ["archive"], "from": "first", "paused": true, "delaySeconds": 1, "ackWaitSeconds": 43_200, "deliveriesPerSecond": 500.5});
        application.call("PUT", path, settings).await;
        application.wait_for(path, json!({"waiting": 2})).await;
        // The jobs outlive this, because they keep the retention that they had.
        let settings = json!({"retentionSeconds": 60});
        application.call("PATCH", path, settings).await;
    }

    /// The job is not the first message of its record, and its page is not the gateway's first.
    async fn import_question(&self) {
        let application = &self.application;
        let messages =
            json!([{"group": "chat", "data": "hello"}, {"group": "questions", "data": "question"}]);
        let transaction = json!({"messages": messages});
        application.call("POST", ":transaction", transaction).await;
        let path = "subscriptions/questions";
        let settings = json!({"groups": ["questions"], "from": "first", "ackWaitSeconds": 10, "deliveriesMax": 2});
        application.call("PUT", path, settings).await;
        application.wait_for(path, json!({"waiting": 1})).await;
    }

    /// Wes freezes in the middle of an answer. As the only worker, he gets the last attempt too, which is exclusive.
    async fn let_lease_run_out(&mut self) -> Socket {
        let producer = format!("oncewire.producer.{}", self.notes.producer);
        let token = Token::user("wes")
            .role("oncewire.subscribe.questions")
            .role(&producer);
        let mut wes = self.open("wes", token).await;
        wes.send(
            json!({"type": "subscribe", "subscription": "questions", "credit": 2, "ackId": 1}),
        )
        .await;
        let job = skip_to(&mut wes, json!({"data": "question"})).await;
        let stream = json!({"streamId": "answer", "subscription": "questions", "delivery": job["delivery"]["id"]});
        wes.send(json!({"type": "sendToGroup", "group": "diary.answers", "stream": stream}))
            .await;
        skip_to(&mut wes, json!({"type": "streamAck"})).await;
        write_part(&mut wes, "answer", 1).await;

        let settings = json!({"ackWaitSeconds": 43_200});
        self.application
            .call("PATCH", "subscriptions/questions", settings)
            .await;
        skip_to(
            &mut wes,
            json!({"delivery": {"attempt": 2, "waitSeconds": 43_200}}),
        )
        .await;
        wes
    }

    /// The handler accepts the events of Kim and Lee, and never answers those of Pat and Ray.
    async fn end_sessions(&mut self, handler: &Handler) {
        let mut kim = self.open("kim", Token::user("kim")).await;
        self.application.send("users/kim", "never confirmed").await;
        kim.read().await;
        kim.close(1000).await;
        self.open("lee", Token::user("lee")).await.cut();
        self.call("POST", "users/lee/:closeConnections?reason=done")
            .await;
        let pat = self
            .open("pat", Token::user("pat").group("tracked.a"))
            .await;
        pat.close(1000).await;
        let token = Token::user("ray").groups(&["tracked.a", "tracked.b"]);
        let handshake = self.application.handshake().token(&token);
        let ray = handshake.offer(CUSTOM_SUBPROTOCOL).open().await.unwrap();
        self.call("POST", "users/ray/:closeConnections?reason=banned")
            .await;
        ray.expect_close(1000).await;
        for user in ["kim", "lee", "pat", "ray"] {
            let call = json!({"name": format!("{user} disconnected")});
            handler.wait_for(self.application.hub, call).await;
        }
    }

    /// Ida and Joe skip the ack id 3. Only Ida's session ends.
    async fn ask_for_tombstones(&mut self, handler: &Handler) {
        for user in ["ida", "joe"] {
            let connector = self.application.connector(Token::user(user));
            let connector = connector.extended();
            let mut socket = connector.open().await.unwrap();
            socket.read_connected().await;
            self.notes.add_session(user, &socket);
            for ack_id in [1, 2, 4] {
                socket.request_ok(courier_publish(ack_id)).await;
            }
            socket.cut();
        }
        self.application.send("users/ida", "unread").await;
        self.call("POST", "users/ida/:closeConnections").await;
        let call = json!({"name": "ida disconnected"});
        handler.wait_for(self.application.hub, call).await;
    }

    /// Una names her client, and overtakes a refused publish with one that has no echo. Then her group gets a send that
    /// history does not keep.
    async fn leave_gaps(&mut self) {
        let token = Token::bare()
            .named("una")
            .role("webpubsub.sendToGroup.diary.una");
        let connector = self.application.connector(token);
        let connector = connector.query("oncewire_client", UNAS_CLIENT);
        let mut una = connector.open().await.unwrap();
        una.read_connected().await;
        self.notes.add_session("una", &una);
        assert_eq!(outcome(&mut una, courier_publish(1)).await, "Forbidden");
        una.request_ok(json!({
            "type": "sendToGroup", "group": "diary.una", "noEcho": true, "ackId": 2, "dataType": "text", "data": "own",
        }))
        .await;
        una.cut();
        self.application.send("groups/diary.una", "other").await;
        let path = "groups/diary.una/:send?excluded=nobody";
        self.application.call("POST", path, json!("some")).await;
    }

    /// Sue is flagged, because she gains a group through one that her next token lacks. The later revocations move hers and Dan's into a page.
    async fn suspend_session(&mut self) {
        let token = Token::user("sue").group("staff");
        let token = token.claim("iat", json!(self.notes.revoked_token_time));
        self.open("sue", token).await.cut();
        self.application.send("users/sue", "unread").await;
        self.call("POST", "users/sue/:revokeTokens").await;
        let addition = json!({"groups": ["secret"], "filter": "'staff' in groups"});
        self.application
            .call("POST", ":addToGroups", addition)
            .await;

        for number in 0..REVOCATIONS {
            let path = format!("users/former{number}/:revokeTokens");
            self.call("POST", &path).await;
        }
    }

    /// Leaves the ordered subscription `lines` with many held jobs, and with a purged job that its cursor has not reached.
    async fn hold_and_purge_jobs(&mut self) {
        let application = &self.application;
        let path = "subscriptions/lines";
        let settings = json!({"groups": ["line.*"], "ordered": true, "ackWaitSeconds": 43_200});
        application.call("PUT", path, settings).await;
        let transactions = if application.hub == CHECKPOINTED {
            HELD_TRANSACTIONS
        } else {
            1
        };
        let job_count = 100 * transactions;
        for first in (0..job_count).step_by(100) {
            let job = |number| json!({"group": "line.long", "data": number});
            let messages = Vec::from_iter((first..first + 100).map(job));
            let transaction = json!({"messages": messages});
            application.call("POST", ":transaction", transaction).await;
        }
        application.send("groups/line.short", "behind").await;
        let jobs = application.pull("lines", 2).await;
        assert_contains(&json!(jobs), &json!([{"data": 0}, {"data": "behind"}]));
        self.notes.first_in_line = jobs[0]["delivery"]["id"].as_str().unwrap().to_owned();

        application.send("groups/line.kept", "kept").await;
        application.send("groups/line.purged", "purged").await;
        let purge = format!("{path}/:purge?state=waiting&group=line.purged");
        self.call("POST", &purge).await;
        let counts = json!({"held": job_count - 1, "leased": 2});
        application.wait_for(path, counts).await;
    }

    /// Publishes until the session keeps its first ack ids only as ranges. It never uses the id 11.
    async fn age_ack_ids(&mut self) {
        let mut courier = self.open("courier", Token::user("courier")).await;
        for ack_id in (1..=10).chain(12..=200) {
            courier.request_ok(courier_publish(ack_id)).await;
        }
        for ack_id in (12..=60).rev() {
            if outcome(&mut courier, courier_publish(ack_id)).await == "AlreadyUsed" {
                return courier.cut();
            }
            // Ids age only while the client answers pings, which it does while it reads.
            let frame = tokio::time::timeout(Duration::from_secs(5), courier.next()).await;
            assert!(frame.is_err(), "{frame:?}");
        }
        panic!("the ack ids do not age");
    }

    async fn send_filler(&self) {
        let filler = "x".repeat(FILLER_MESSAGE_BYTES);
        for _ in 0..FILLER_MESSAGES {
            self.application.send("groups/filler", &filler).await;
        }
    }

    /// Leaves messages in the retained log that no listing may show: deleted ones, and a duplicate.
    async fn hide_retained_messages(&self) {
        let application = &self.application;
        for _ in 0..2 {
            application.send("groups/hidden", "deleted").await;
            self.call("POST", "groups/hidden/:deleteHistory").await;
        }
        let once = json!({"group": "hidden", "data": "once", "metadata": {"oncewire-message-id": "message-2"}});
        for text in ["first", "second"] {
            let transaction = json!({"messages": [once, {"group": "hidden", "data": text}]});
            application.call("POST", ":transaction", transaction).await;
        }
    }

    async fn wait_for_checkpoints(&self) {
        // The log start passes these messages only after two checkpoints, once all backlogs are in pages.
        self.application
            .wait_for("groups/spare/messages", json!({"value": []}))
            .await;
    }

    async fn take_notes(&mut self) {
        let mut ann = self.application.resume(&self.notes, "ann").await;
        self.notes.unacknowledged = read_through(&mut ann, json!({"data": "last"})).await;
        ann.cut();

        for group in [
            "room",
            "diary.kept",
            "diary.deleted",
            "diary.aborted",
            "diary.answers",
            "diary.gaps",
            "hidden",
            "retained",
        ] {
            let path = format!("groups/{group}/messages?last=100");
            let messages = self.application.get(&path).await["value"].take();
            let response = json!({"value": messages});
            self.notes.responses.insert(path, response);
        }
        for subscription in ["jobs", "spare", "imported", "questions", "damaged", "lines"] {
            let path = format!("subscriptions/{subscription}");
            let changing = [
                "oldestWaitingSeconds",
                "dueRetries",
                "oldestDueSeconds",
                "workers",
            ];
            let response = without(self.application.get(&path).await, &changing);
            self.notes.responses.insert(path, response);
        }
        let audit = self.application.get("audit").await;
        // Presence messages may be added to the other counts.
        let response = json!({
            "balanced": true,
            "published": audit["published"],
            "endedUnacknowledged": audit["endedUnacknowledged"],
        });
        self.notes.responses.insert("audit".to_owned(), response);
    }
}

fn without(mut object: Value, names: &[&str]) -> Value {
    for name in names {
        object.as_object_mut().unwrap().remove(*name);
    }
    object
}
