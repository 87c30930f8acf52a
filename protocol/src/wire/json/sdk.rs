//! Tells Azure's SDKs for JavaScript and .NET, which don't name themselves, by how they write a publish.

use super::scanner::Scanner;

/// The properties of such a publish, as the SDKs order them. The second order is that of JavaScript before 1.1.
const ORDERS: [[&str; 6]; 2] = [
    ["type", "group", "ackId", "noEcho", "dataType", "data"],
    ["type", "group", "ackId", "dataType", "data", "noEcho"],
];

/// Returns true if the JSON `frame` is a publish with an ack id that one of those SDKs may have written.
pub fn is_written_like_an_sdk(frame: &[u8]) -> bool {
    if !frame.starts_with(br#"{"type":"sendToGroup","group":""#) {
        return false;
    }
    let Ok(text) = std::str::from_utf8(frame) else {
        return false;
    };
    let mut names = Vec::new();
    let scanned = Scanner::whole(text, |scanner| {
        scanner.object(|key, _| {
            names.push(key.trim_matches('"'));
            (names.len() <= ORDERS[0].len()).then_some(())
        })
    });
    scanned.is_some() && ORDERS.iter().any(|order| names == order)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_all_properties_in_the_order_of_an_sdk_count() {
        let is_like = |rest: &str| {
            let frame = format!(r#"{{"type":"sendToGroup","group":"g",{rest}}}"#);
            is_written_like_an_sdk(frame.as_bytes())
        };
        for rest in [
            r#""ackId":1,"noEcho":false,"dataType":"Json","data":{"noEcho":1}"#,
            r#""ackId":1,"dataType":"text","data":"a","noEcho":true"#,
        ] {
            assert!(is_like(rest), "{rest}");
        }
        for rest in [
            r#""ackId":1,"dataType":"text","data":"a""#,
            r#""noEcho":false,"ackId":1,"dataType":"text","data":"a""#,
            r#""ackId":1,"noEcho":false,"dataType":"text","data":"a","metadata":{}"#,
        ] {
            assert!(!is_like(rest), "{rest}");
        }
        let spaced = r#"{"type": "sendToGroup", "group": "g", "ackId": 1, "noEcho": false, "dataType": "text", "data": "a"}"#;
        assert!(!is_written_like_an_sdk(spaced.as_bytes()));
    }
}
