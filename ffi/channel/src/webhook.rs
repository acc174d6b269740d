//! The input and the result of a webhook. Gateways and programs write and parse them.
//!
//! ```text
//! input:   METHOD ?QUERY \n | (name: value \n) … | \n | body
//! result:  STATUS CONTENT-TYPE | (\r name: value) … | \n | body
//! ```
//!
//! The headers of an answer are in its first line.

/// In a manifest, `key_header` has this in front of a path if the key is a field of the body. No header has
/// such a name.
pub const KEY_FIELD: &str = "field:";

/// The most bytes of the headers of an answer. Proxies refuse answers with a much longer head.
const HEADERS_MAX_BYTES: usize = 8 * 1024;
/// The headers that only a gateway sets, besides those that begin with `halfmoon-`. They say where an answer
/// ends, or keep a browser from running it.
const OF_GATEWAY: [&str; 10] = [
    "connection",
    "content-length",
    "content-security-policy",
    "content-type",
    "keep-alive",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
    "x-content-type-options",
];

/// An HTTP request to a webhook.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Request {
    /// The method, such as `POST`.
    pub method: String,
    /// The query as it was sent, without the `?`.
    pub query: String,
    /// The declared headers that the request has. Their names are in lower case.
    pub headers: Vec<(String, String)>,
    /// The body as it was sent.
    pub body: Vec<u8>,
}

/// The answer of a webhook.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Response {
    /// The HTTP status, 200 to 599.
    pub status: u16,
    /// The type of the body.
    pub content_type: String,
    /// Further headers.
    pub headers: Vec<(String, String)>,
    /// The body.
    pub body: Vec<u8>,
}

impl Request {
    /// The first value of a declared header. The case of `name` does not matter.
    #[must_use]
    pub fn header(&self, name: &str) -> Option<&str> {
        let found = self.headers.iter().find(|(known, _)| known.eq_ignore_ascii_case(name));
        found.map(|(_, value)| value.as_str())
    }

    /// The request as the input of a function. HTTP allows no line end in any part but the body.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut head = format!("{} ?{}\n", self.method, self.query);
        for (name, value) in &self.headers {
            head.extend([name, ": ", value, "\n"]);
        }
        [head.as_bytes(), b"\n", &self.body].concat()
    }

    /// Parses the input of a function.
    #[must_use]
    pub fn decode(input: &[u8]) -> Option<Self> {
        let [first_line, headers, body] = parts(input)?;
        let (method, query) = str::from_utf8(first_line).ok()?.trim_end().split_once(" ?")?;
        let headers = str::from_utf8(headers).ok()?.lines().map(header).collect::<Option<_>>()?;
        Some(Self { method: method.into(), query: query.into(), headers, body: body.into() })
    }
}

/// The first line of an input, the lines of its headers, and its body.
#[must_use]
pub fn parts(input: &[u8]) -> Option<[&[u8]; 3]> {
    let end_of_head = input.windows(2).position(|pair| pair == b"\n\n")?;
    let (head, body) = (&input[..=end_of_head], &input[end_of_head + 2..]);
    let (first_line, headers) = head.split_at(head.iter().position(|byte| *byte == b'\n')? + 1);
    Some([first_line, headers, body])
}

/// The status in a result.
#[must_use]
pub fn status(result: &[u8]) -> Option<u16> {
    let digits = result.get(..4)?.strip_suffix(b" ")?;
    str::from_utf8(digits).ok()?.parse().ok().filter(|status| (200..600).contains(status))
}

impl Response {
    /// The answer as the result of a function. The error says what HTTP or a gateway does not allow.
    pub fn encode(&self) -> Result<Vec<u8>, String> {
        self.check()?;
        let mut line = format!("{} {}", self.status, self.content_type);
        for (name, value) in &self.headers {
            line.extend(["\r", &name.to_ascii_lowercase(), ": ", value]);
        }
        Ok([line.as_bytes(), b"\n", &self.body].concat())
    }

    /// Parses the result of a function.
    #[must_use]
    pub fn decode(result: &[u8]) -> Option<Self> {
        let (status, end) = (status(result)?, result.iter().position(|byte| *byte == b'\n')?);
        let mut parts = str::from_utf8(result.get(4..end)?).ok()?.split('\r');
        let content_type = parts.next()?.into();
        let headers = parts.map(header).collect::<Option<_>>()?;
        let response = Self { status, content_type, headers, body: result[end + 1..].into() };
        response.check_headers().is_ok().then_some(response)
    }

    fn check(&self) -> Result<(), String> {
        let is_ascii = self.content_type.bytes().all(|byte| matches!(byte, b' '..=b'~'));
        if !(200..600).contains(&self.status) || !is_ascii {
            let why =
                "a webhook answers with a status from 200 to 599, and a content type in ASCII";
            return Err(why.to_owned());
        }
        self.check_headers()
    }

    fn check_headers(&self) -> Result<(), String> {
        let is_of_name = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
        let mut bytes = 0;
        for (name, value) in &self.headers {
            let name = name.to_ascii_lowercase();
            if name.is_empty() || !name.bytes().all(is_of_name) {
                return Err(format!("{name:?} is not the name of a header"));
            }
            if OF_GATEWAY.contains(&&*name) || name.starts_with("halfmoon-") {
                return Err(format!("a webhook cannot add the header {name} to its answer"));
            }
            if value.bytes().any(|byte| byte.is_ascii_control() && byte != b'\t') {
                return Err(format!(
                    "the header {name} has a line end, or another control character"
                ));
            }
            bytes += name.len() + value.len();
        }
        if bytes > HEADERS_MAX_BYTES {
            return Err(format!(
                "the headers of an answer have more than {HEADERS_MAX_BYTES} bytes"
            ));
        }
        Ok(())
    }
}

/// Parses `name: value`.
fn header(line: &str) -> Option<(String, String)> {
    line.split_once(": ").map(|(name, value)| (name.into(), value.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_and_answers_are_parsed_as_they_were_written() {
        let some = vec![("a".into(), String::new()), ("b".into(), "c: d".into())];
        for (headers, body) in [(vec![], &b""[..]), (vec![], b"\n\nx: y\n\n"), (some, b"\xff\n")] {
            let (method, query) = ("POST".into(), "a=?b".into());
            let request = Request { method, query, headers: headers.clone(), body: body.into() };
            assert_eq!(Request::decode(&request.encode()), Some(request));

            let response =
                Response { status: 599, content_type: "a/b".into(), headers, body: body.into() };
            assert_eq!(Response::decode(&response.encode().unwrap()), Some(response));
        }

        for (status, content_type) in
            [(199, "a/b"), (600, "a/b"), (2000, "a/b"), (200, "a\r\nb: c")]
        {
            let response = Response {
                status,
                content_type: content_type.into(),
                headers: vec![],
                body: vec![],
            };
            response.encode().unwrap_err();
        }
    }

    #[test]
    fn an_answer_cannot_end_its_head_or_set_the_headers_of_the_gateway() {
        let long = "x".repeat(HEADERS_MAX_BYTES);
        for (name, value) in [
            ("a", "b\r\nc"),
            ("a b", "c"),
            ("", "c"),
            ("Content-Length", "1"),
            ("halfmoon-cursor", "1"),
            ("a", &long),
        ] {
            let headers = vec![(name.into(), value.into())];
            Response { status: 200, content_type: "a/b".into(), headers, body: vec![] }
                .encode()
                .unwrap_err();
            assert_eq!(Response::decode(format!("200 a/b\r{name}: {value}\n").as_bytes()), None);
        }
    }
}
