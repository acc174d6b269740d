//! Finds the numbers in JSON that a [`serde_json::Value`] would round.

/// Whether all numbers of a valid JSON text keep their values.
pub(super) fn all_fit(json: &[u8]) -> bool {
    all(json, fits)
}

/// Whether all numbers of a valid JSON text are written again as they are.
pub(super) fn all_stay(json: &[u8]) -> bool {
    let written = |number: &str| number.parse().ok().as_ref().map(serde_json::Number::to_string);
    all(json, |number| written(number).as_deref() == Some(number))
}

fn all(json: &[u8], holds: impl Fn(&str) -> bool) -> bool {
    let mut at = 0;
    while let Some(byte) = json.get(at) {
        let start = at;
        at += 1;
        if *byte == b'"' {
            while let Some(byte) = json.get(at).filter(|byte| **byte != b'"') {
                at += 1 + usize::from(*byte == b'\\');
            }
            at += 1;
        } else if matches!(byte, b'-' | b'0'..=b'9') {
            let is_of_number = |byte: &&u8| byte.is_ascii_digit() || b"+-.eE".contains(byte);
            at += json[at..].iter().take_while(is_of_number).count();
            if !holds(&String::from_utf8_lossy(&json[start..at])) {
                return false;
            }
        }
    }
    true
}

fn fits(number: &str) -> bool {
    if !number.contains(['.', 'e', 'E']) {
        return number.parse::<i64>().is_ok() || number.parse::<u64>().is_ok();
    }
    let digits = |number: &str| {
        let before_exponent = number.split(['e', 'E']).next().unwrap_or_default();
        before_exponent.replace(['-', '.'], "").trim_matches('0').to_owned()
    };
    number.parse::<f64>().is_ok_and(|float| digits(&format!("{float:e}")) == digits(number))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_number_fits_if_it_keeps_its_digits() {
        let long = "123456789012345678901";
        let in_texts = format!(r#"{{"{long}":"\"{long}\\"}}"#);
        for json in ["18446744073709551615", "[-9,1.50,0.1,1E3,-0.0,true,false]", &in_texts] {
            assert!(all_fit(json.as_bytes()), "{json}");
        }
        for number in [long, "-9223372036854775809", "0.12345678901234567891", "1e-999"] {
            assert!(!all_fit(format!(r#"["\\",{number}]"#).as_bytes()), "{number}");
        }
    }
}
