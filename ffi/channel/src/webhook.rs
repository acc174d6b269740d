//! The input and the result of a webhook. Gateways and programs write and parse them.
//!
//! ```text
//! input:   METHOD ?QUERY \n | (name: value \n) … | \n | body
//! result:  STATUS CONTENT-TYPE \n | body
//! ```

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
        let header = |line: &str| line.split_once(": ").map(|(n, v)| (n.into(), v.into()));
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
    /// The answer as the result of a function. `None` if HTTP does not allow its status or its type.
    #[must_use]
    pub fn encode(&self) -> Option<Vec<u8>> {
        let line = format!("{} {}", self.status, self.content_type);
        let is_allowed = status(line.as_bytes()).is_some()
            && line.bytes().all(|byte| matches!(byte, b' '..=b'~'));
        is_allowed.then(|| [line.as_bytes(), b"\n", &self.body].concat())
    }

    /// Parses the result of a function.
    #[must_use]
    pub fn decode(result: &[u8]) -> Option<Self> {
        let (status, end) = (status(result)?, result.iter().position(|byte| *byte == b'\n')?);
        let content_type = str::from_utf8(result.get(4..end)?).ok()?.into();
        Some(Self { status, content_type, body: result[end + 1..].into() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_and_answers_are_parsed_as_they_were_written() {
        let some = vec![("a".into(), String::new()), ("b".into(), "c: d".into())];
        for (headers, body) in [(vec![], &b""[..]), (vec![], b"\n\nx: y\n\n"), (some, b"\xff\n")] {
            let (method, query) = ("POST".into(), "a=?b".into());
            let request = Request { method, query, headers, body: body.into() };
            assert_eq!(Request::decode(&request.encode()), Some(request));

            let response = Response { status: 599, content_type: "a/b".into(), body: body.into() };
            assert_eq!(Response::decode(&response.encode().unwrap()), Some(response));
        }

        for (status, content_type) in
            [(199, "a/b"), (600, "a/b"), (2000, "a/b"), (200, "a\r\nb: c")]
        {
            let response = Response { status, content_type: content_type.into(), body: vec![] };
            assert_eq!(response.encode(), None);
        }
    }
}
