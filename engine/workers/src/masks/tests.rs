use std::task::{Context, Poll, Waker};

use super::*;

const SECRET: &str = "p@ss w/ö\"r'd\\%41&😀+7Hq2";

fn masks_of(secrets: &[&str]) -> Masks {
    let masks = Masks::default();
    secrets.iter().for_each(|secret| masks.add(secret.as_bytes()));
    masks
}

fn shown(masks: &Masks, text: &str, kind: Text) -> String {
    let masked = masks.masked(text.as_bytes(), kind);
    masked.map_or_else(|| text.to_owned(), |masked| String::from_utf8(masked).unwrap())
}

/// A function's own error with its masks, and how often other tasks could run meanwhile.
fn masked_error(masks: &Masks, error: &[u8]) -> (Vec<u8>, usize) {
    let (mut masking, mut pauses) = (std::pin::pin!(masks.masked_error(error, Text::Whole)), 0);
    loop {
        match masking.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(masked) => return (masked.unwrap(), pauses),
            Poll::Pending => pauses += 1,
        }
    }
}

#[test]
fn a_secret_is_masked_however_a_library_quotes_it() {
    let masks = masks_of(&[SECRET]);
    let json = serde_json::to_string(SECRET).unwrap();
    let in_json = serde_json::to_string(&json[1..json.len() - 1]).unwrap();
    let as_list = format!("{:?}", SECRET.as_bytes());
    for form in [
        SECRET,
        &SECRET.to_ascii_uppercase(),
        &SECRET.escape_default().to_string(),
        &SECRET.as_bytes().escape_ascii().to_string(),
        &in_json[1..in_json.len() - 1],
        &as_list[1..as_list.len() - 1],
        r#"p@ss w\/\u00f6\"r'd\\%41&\ud83d\ude00+7Hq2"#,
        "p%40ss+w%2F%C3%B6%22r%27d%5C%2541%26%F0%9F%98%80%2B7Hq2",
        "p%2540ss%2520w/%25c3%25b6%2522r'd%255c%252541%2526%25f0%259f%2598%2580+7Hq2",
        r"p%40ss%20w\/%C3%B6%22r%27d%5C%2541%26%F0%9F%98%80%2B7Hq2",
        "p@ss w/&#246;&quot;r&#x27;d\\%41&amp;😀+7Hq2",
        "7040737320772fc3b6227227645c25343126f09f98802b37487132",
    ] {
        assert_eq!(shown(&masks, &format!("é={form}&x%20"), Text::Whole), "é=[secret]&x%20");
    }

    for user in ["", "a:", "me:", "api:"] {
        let header = BASE64_STANDARD_NO_PAD.encode(format!("{user}{SECRET}"));
        let masked = shown(&masks, &header, Text::Whole);
        assert!(masked.contains("[secret]") && masked.len() <= MASK.len() + 10, "{masked}");
    }
}

#[test]
fn the_parts_of_addresses_and_files_are_masked() {
    let file = "-----BEGIN KEY-----\nMIIEvQIBADANBg/kqhkiG9w0BAQEF\n";
    let hook = "https://hooks.example.com/T1/XwQ4mZ81kLp0sVd7";
    let masks = masks_of(&["postgres://app:hunter22@db/shop", hook, file]);
    for (text, expected) in [
        ("db refuses app with hunter22", "db refuses app with [secret]"),
        ("404 for /T1/XwQ4mZ81kLp0sVd7", "404 for /T1/[secret]"),
        ("MIIEvQIBADANBg/kqhkiG9w0BAQEF", "[secret]"),
        (&format!("{file:?}"), "\"[secret]\\n\""),
    ] {
        assert_eq!(shown(&masks, text, Text::Whole), expected);
    }
}

#[test]
fn the_beginning_of_a_secret_is_masked_only_where_a_text_may_be_cut() {
    let masks = masks_of(&["sk_live_4f9Qx7Lw2Zr8"]);
    let text = "key sk_live_4f9Q\nsk_live_4 is a guess\nsk_li";
    assert_eq!(shown(&masks, text, Text::Cut), "key [secret]\nsk_live_4 is a guess\nsk_li");
    assert_eq!(shown(&masks, text, Text::Whole), text);

    let long = Vec::from_iter((0..400).map(|number| format!("ü{number}"))).concat();
    assert_eq!(shown(&masks_of(&[&long]), &long[..999], Text::Cut), "[secret]");
}

#[test]
fn a_short_secret_is_masked_as_a_word_and_an_error_keeps_its_kind() {
    let masks = masks_of(&["4711", "4711x9", "v", "expected", " "]);
    assert_eq!(shown(&masks, "pin 4711; 47110 over v", Text::Whole), "pin ****; 47110 over *");
    assert_eq!(shown(&masks, "4711y 4711x9y", Text::Whole), "4711y ******y");

    let error = |text: &str| ErrorKind::Expected.mark(text.into());
    assert_eq!(masked_error(&masks, &error("pin 4711")), (error("pin ****"), 0));
}

#[test]
fn no_secret_hides_that_an_error_quotes_a_failed_try() {
    let error = |last| halfmoon_channel::tries::given_up(None, Some(last)).into_bytes();
    assert_eq!(masked_error(&masks_of(&["up"]), &error("not up")).0, error("not **"));
}

#[test]
fn other_tasks_run_while_a_long_error_is_masked() {
    let error = format!("{SECRET:?} ").repeat(4000);
    let (masked, pauses) = masked_error(&masks_of(&[SECRET]), error.as_bytes());
    assert!(masked == "\"[secret]\" ".repeat(4000).as_bytes());
    assert!(pauses >= error.len() / (SECTION_BYTES + OVERLAP_BYTES), "{pauses}");
}

#[test]
fn any_text_can_be_masked_and_does_not_grow() {
    let mut random = fastrand::Rng::with_seed(7);
    let letters = Vec::from_iter("\\%&#;{}uxd80ab ä\n".chars());
    let mut text = |len| String::from_iter((0..len).filter_map(|_| random.choice(&letters)));
    for round in 0..2000 {
        let (secret, before, after) = (text(1 + round % 80), text(round % 9), text(round % 13));
        let whole = format!("{before} {secret} {after}");
        let masked = shown(&masks_of(&[&secret]), &whole, Text::Cut);
        assert!(masked.len() <= whole.len());
        assert!(secret.trim().len() < DISTINCT_BYTES || !masked.contains(secret.trim()));
    }
}
