//! The requests that floods send. No argument is escaped.

use oncewire_core::log::MESSAGE_ID_KEY;
use serde_json::json;

use super::crowd::Part;
use crate::endpoint::Endpoint;
use crate::handshake;
use crate::message::{self, HUB, RELIABLE_JSON};

/// The user of the floods that come from one principal.
pub const ATTACKER: &str = "hoarder";
/// A group without presence or history.
pub const GROUP: &str = "flooded";
/// A group with presence and history as in `examples/ai-chat`, whose changes no handler gets.
pub const LOBBY: &str = "lobby";
/// The companion group of [`LOBBY`].
pub const WATCHERS: &str = "lobby!presence";
/// The number of sessions that fill the list of [`LOBBY`].
pub const LOBBY_MEMBERS: usize = 171;
/// A list that just fills a record. A shorter one leaves room for further notifications, which then share it.
const LIST_BYTES: usize = (1 << 20) - 128;
/// The bytes sent of each partial message or body. The server's default limit is 1 MiB.
const PARTIAL_BYTES: usize = 900_000;
const WHOLE_BYTES: usize = 1_000_000;

/// Returns the upgrade request of a reliable client.
pub fn upgrade(endpoint: &Endpoint, target: &str) -> String {
    handshake::request(&endpoint.address.to_string(), target, RELIABLE_JSON)
}

/// Returns the upgrade of a session of [`ATTACKER`] that may join and publish anywhere.
pub fn attacker(endpoint: &Endpoint) -> String {
    let roles = ["webpubsub.joinLeaveGroup", "webpubsub.sendToGroup"];
    upgrade(endpoint, &endpoint.target_as(Some(ATTACKER), &roles, &[]))
}

/// Returns the upgrade of a session of [`ATTACKER`] that may only join [`LOBBY`] and watch it.
pub fn guest(endpoint: &Endpoint) -> String {
    let roles = [
        "webpubsub.joinLeaveGroup.lobby",
        "webpubsub.joinLeaveGroup.lobby!presence",
    ];
    upgrade(endpoint, &endpoint.target_as(Some(ATTACKER), &roles, &[]))
}

/// Returns the upgrade of a member of [`GROUP`].
pub fn member(endpoint: &Endpoint, user: Option<&str>) -> String {
    upgrade(endpoint, &endpoint.target_as(user, &[], &[GROUP]))
}

pub fn get(endpoint: &Endpoint, path: &str) -> String {
    format!("GET {path} HTTP/1.1\r\nHost: {}\r\n\r\n", endpoint.address)
}

/// Returns the head of a REST request, given its path within the hub and further query parameters.
pub fn post(endpoint: &Endpoint, path: &str, query: &str, body_bytes: usize) -> String {
    let path = format!("/api/hubs/{HUB}/{path}");
    let token = endpoint.rest_token(&path);
    format!(
        "POST {path}?api-version=2024-12-01{query} HTTP/1.1\r\nHost: {}\r\nAuthorization: Bearer {token}\r\n\
         Content-Type: text/plain\r\nContent-Length: {body_bytes}\r\n\r\n",
        endpoint.address
    )
}

/// Returns a REST send without the last tenth of its body.
pub fn partial_send(endpoint: &Endpoint) -> Part {
    let request = post(endpoint, ":send", "", WHOLE_BYTES) + &"x".repeat(PARTIAL_BYTES);
    Part::new(request.into_bytes())
}

/// Returns a REST send whose filter matches nobody. No index applies, so the whole filter has to be evaluated
/// for every session.
pub fn filtered_send(endpoint: &Endpoint) -> String {
    let filter = filter().replace(' ', "%20").replace('\'', "%27");
    post(endpoint, ":send", &format!("&filter={filter}"), 1) + "x"
}

fn filter() -> String {
    let clauses: Vec<String> = (0..560)
        .map(|number| format!("userId ne 'nobody {number:04}'"))
        .collect();
    format!("not ({})", clauses.join(" and "))
}

/// Returns the first nine tenths of a frame, and a frame of that size without the FIN bit.
pub fn partial_messages() -> [Part; 2] {
    let frame = |bytes| Part::frames([" ".repeat(bytes)]).bytes.to_vec();
    let mut truncated = frame(WHOLE_BYTES);
    truncated.truncate(PARTIAL_BYTES);
    let mut fragment = frame(PARTIAL_BYTES);
    fragment[0] &= 0x7F;
    [truncated, fragment].map(Part::new)
}

/// Returns a ping that is padded to 1 MB, and the first byte of another frame.
pub fn ping_and_partial_header() -> Part {
    let ping = json!({"type": "ping", "pad": "x".repeat(WHOLE_BYTES)});
    let mut bytes = Part::frames([ping.to_string()]).bytes.to_vec();
    bytes.push(0x81);
    Part::new(bytes)
}

pub fn join(group: &str, ack_id: u64) -> String {
    message::membership("joinGroup", group, ack_id)
}

/// Returns a join for an odd ack id, and a leave for an even one.
pub fn join_or_leave(group: &str, ack_id: u64) -> String {
    let kind = ["leaveGroup", "joinGroup"][(ack_id % 2) as usize];
    message::membership(kind, group, ack_id)
}

/// Returns the join of one of the [`LOBBY_MEMBERS`], whose metadata makes their list [`LIST_BYTES`] long.
pub fn join_with_metadata(index: usize) -> String {
    let bare = json!({"connectionId": "0".repeat(32), "userId": ATTACKER, "metadata": {"k": ""}});
    let share = (LIST_BYTES + index) / LOBBY_MEMBERS;
    let bytes = share - bare.to_string().len() - ",".len();
    // The limit of 1 KiB counts a control character as one byte, and JSON writes six.
    let metadata = json!({"k": "\u{1}".repeat(bytes / 6) + &"x".repeat(bytes % 6)});
    json!({"type": "joinGroup", "group": LOBBY, "ackId": 1, "metadata": metadata}).to_string()
}

/// Returns a join of [`LOBBY`] that asks for its last message or stream.
pub fn rewind(ack_id: u64) -> String {
    json!({"type": "joinGroup", "group": LOBBY, "ackId": ack_id, "rewind": "1"}).to_string()
}

pub fn publish(group: &str, bytes: usize, ack_id: u64) -> String {
    let data = "x".repeat(bytes);
    format!(
        r#"{{"type":"sendToGroup","group":"{group}","ackId":{ack_id},"dataType":"text","data":"{data}"}}"#
    )
}

/// Returns an empty publish with a message id.
pub fn publish_with_id(ack_id: u64) -> String {
    publish_with_metadata(&format!(r#""{MESSAGE_ID_KEY}":"{ack_id}""#), ack_id)
}

/// Returns an empty publish, given the properties of its metadata.
pub fn publish_with_metadata(metadata: &str, ack_id: u64) -> String {
    format!(
        r#"{{"type":"sendToGroup","group":"{GROUP}","ackId":{ack_id},"dataType":"text","data":"","metadata":{{{metadata}}}}}"#
    )
}

/// Returns 4,096 empty properties with names of two letters.
pub fn tiny_properties() -> String {
    let letters = "0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz-_";
    let mut properties = Vec::new();
    for first in letters.chars() {
        for second in letters.chars() {
            properties.push(format!(r#""{first}{second}":"""#));
        }
    }
    properties.join(",")
}

/// Returns the start of a stream, whose id is its ack id, with `kilobytes` of metadata.
pub fn stream_start(group: &str, kilobytes: usize, ack_id: u64) -> String {
    let stream = json!({"streamId": ack_id.to_string()});
    let mut start =
        json!({"type": "sendToGroup", "group": group, "ackId": ack_id, "stream": stream});
    for key in 0..kilobytes {
        start["metadata"][format!("k{key}")] = "x".repeat(1_020).into();
    }
    start.to_string()
}

/// Returns the start of a stream in [`LOBBY`] for the number 1, and then its parts of one byte.
pub fn long_stream(number: u64) -> String {
    match number - 1 {
        0 => stream_start(LOBBY, 0, 1),
        part => format!(
            r#"{{"type":"streamData","streamId":"1","streamSequenceId":{part},"dataType":"text","data":"x"}}"#
        ),
    }
}

pub fn invoke(event: &str, id: u64) -> String {
    format!(
        r#"{{"type":"invoke","invocationId":"{id}","target":"event","event":"{event}","dataType":"text","data":"x"}}"#
    )
}

pub fn cancel(id: u64) -> String {
    format!(r#"{{"type":"cancelInvocation","invocationId":"{id}"}}"#)
}

/// Returns a room's name that is close to the longest in bytes, and leaves space for the presence suffix.
pub fn long_room() -> String {
    format!("room.{}", "€".repeat(1_000))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metadata_has_all_its_keys_of_two_letters() {
        let publish = publish_with_metadata(&tiny_properties(), 7);
        let message: serde_json::Value = serde_json::from_str(&publish).unwrap();
        let keys = message["metadata"].as_object().unwrap();
        assert_eq!((keys.len(), message["ackId"].as_u64()), (4_096, Some(7)));
        assert!(keys.keys().all(|key| key.len() == 2));
    }

    #[test]
    fn partial_messages_have_the_stated_size_and_are_unfinished() {
        let [truncated, fragment] = partial_messages().map(|part| part.bytes);
        let sizes = [truncated.len(), fragment.len()];
        assert_eq!(sizes, [PARTIAL_BYTES, PARTIAL_BYTES + 14]);
        assert_eq!(fragment[0], 0x01, "a text that is not final");
        assert_eq!(truncated[0], 0x81);
    }

    #[test]
    fn the_filter_has_the_stated_length() {
        let bytes = filter().len();
        assert!((15_000..16 * 1024).contains(&bytes), "{bytes}");
    }
}
