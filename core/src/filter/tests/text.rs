//! Compares the string functions with their plain definitions. The interpreter can't, because it uses them.

use proptest::prelude::*;

use crate::filter::text::{index_of, substring, to_lowercase, to_uppercase, utf16_len};

#[test]
fn every_character_is_converted_as_by_the_standard_library() {
    let single = |c: char, mapped: String| {
        if mapped.chars().count() == 1 {
            mapped
        } else {
            c.into()
        }
    };
    let all: String = ('\0'..=char::MAX).collect();
    let lower: String = all
        .chars()
        .map(|c| single(c, c.to_lowercase().collect()))
        .collect();
    let upper: String = all
        .chars()
        .map(|c| single(c, c.to_uppercase().collect()))
        .collect();
    assert!(to_lowercase(&all) == lower && to_uppercase(&all) == upper);
}

proptest! {
    #[test]
    fn lengths_and_substrings_are_those_of_utf16(text in "[a-c]{0,10}[a\u{7F}é\u{7FF}日\u{FFFF}😀\u{10FFFF}]{0,16}") {
        let units: Vec<u16> = text.encode_utf16().collect();
        let count = units.len() as i64;
        prop_assert_eq!(utf16_len(&text), count);
        for start in -1..count + 2 {
            for length in (-1..count + 2).map(Some).chain([None]) {
                let end = length.map_or(count, |length| start + length);
                let expected = (0 <= start && start <= end && end <= count)
                    .then(|| String::from_utf16_lossy(&units[start as usize..end as usize]));
                prop_assert_eq!(substring(&text, start, length).map(String::from), expected, "{} {:?}", start, length);
            }
        }
    }

    #[test]
    fn a_search_finds_the_first_occurrence(text in "[aé😀]{0,200}", part in "[aé😀]{0,5}") {
        let expected = text.find(&part).map_or(-1, |offset| text[..offset].encode_utf16().count() as i64);
        prop_assert_eq!(index_of(&text, &part), expected);
    }
}
