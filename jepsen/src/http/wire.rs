//! As much HTTP/1.1 as the suite's own program and its clients need.

use std::io::{self, BufRead, Read as _};

/// The headers that ask for a WebSocket.
pub(crate) const UPGRADE: &str = "Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n\
                       Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n";

/// The header by which the proxy knows a browser.
pub(crate) const BROWSER: &str = "Sec-Fetch-Site: same-origin\r\n";

/// The header that names the node of the program, such as `n0`.
pub(super) const SERVED_BY: &str = "x-node";

/// The first byte of a whole text frame, and a flag in the second.
const TEXT: u8 = 0x81;
const MASKED: u8 = 0x80;

/// A request or an answer.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Message {
    /// Its first line.
    pub(crate) first: String,
    /// Names in lower case.
    pub(super) headers: Vec<(String, String)>,
    pub(crate) body: String,
}

impl Message {
    /// Reads one, or nothing if the connection ended before it.
    pub(crate) fn read(from: &mut impl BufRead) -> io::Result<Option<Message>> {
        let Some(mut message) = Message::read_head(from)? else {
            return Ok(None);
        };
        let mut body = Vec::new();
        if message.is_chunked() {
            while let Some(chunk) = read_chunk(from)? {
                body.extend(chunk);
            }
        } else {
            let len = message
                .header("content-length")
                .and_then(|len| len.parse().ok());
            body = read_bytes(from, len.unwrap_or(0))?;
        }
        message.body = String::from_utf8_lossy(&body).into_owned();
        Ok(Some(message))
    }

    /// Reads one without its body.
    pub(super) fn read_head(from: &mut impl BufRead) -> io::Result<Option<Message>> {
        let mut message = Message::default();
        if from.read_line(&mut message.first)? == 0 {
            return Ok(None);
        }
        message.first.truncate(message.first.trim_end().len());
        loop {
            let mut line = String::new();
            if from.read_line(&mut line)? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            let Some((name, value)) = line.split_once(':') else {
                break;
            };
            message
                .headers
                .push((name.to_ascii_lowercase(), value.trim().to_owned()));
        }
        Ok(Some(message))
    }

    pub(super) fn is_chunked(&self) -> bool {
        self.header("transfer-encoding") == Some("chunked")
    }

    /// The first header of a name.
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        let found = self.headers.iter().find(|(other, _)| other == name);
        found.map(|(_, value)| value.as_str())
    }

    /// The status of an answer; zero if it has none.
    pub(crate) fn status(&self) -> u16 {
        let word = self.first.split(' ').nth(1);
        word.and_then(|status| status.parse().ok()).unwrap_or(0)
    }
}

/// Reads the next chunk of a body, or nothing at its end.
pub(super) fn read_chunk(from: &mut impl BufRead) -> io::Result<Option<Vec<u8>>> {
    let mut line = String::new();
    from.read_line(&mut line)?;
    let len = u64::from_str_radix(line.trim(), 16).map_err(io::Error::other)?;
    let chunk = read_bytes(from, len)?;
    from.read_line(&mut line)?;
    Ok((len > 0).then_some(chunk))
}

/// Returns a server's WebSocket frame for a text of at most 125 bytes.
pub(super) fn frame(text: &str) -> Vec<u8> {
    let len = u8::try_from(text.len()).expect("a short text");
    [&[TEXT, len], text.as_bytes()].concat()
}

/// Returns a client's frame. Its masking key is zero, and so changes no byte (RFC 6455, 5.3).
pub(super) fn masked_frame(text: &str) -> Vec<u8> {
    let plain = frame(text);
    [&[plain[0], plain[1] | MASKED, 0, 0, 0, 0], &plain[2..]].concat()
}

/// Reads the text of either frame. Any other frame, such as a close, is an error.
pub(super) fn read_frame(from: &mut impl BufRead) -> io::Result<String> {
    let mut head = [0; 2];
    from.read_exact(&mut head)?;
    if head[0] != TEXT {
        return Err(io::ErrorKind::ConnectionAborted.into());
    }
    if head[1] & MASKED != 0 {
        from.read_exact(&mut [0; 4])?;
    }
    Ok(String::from_utf8_lossy(&read_bytes(from, (head[1] & !MASKED).into())?).into_owned())
}

/// Fails if the connection ends early. A number that is cut short would name another row.
fn read_bytes(from: &mut impl BufRead, len: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    match from.take(len).read_to_end(&mut bytes)? as u64 == len {
        true => Ok(bytes),
        false => Err(io::ErrorKind::UnexpectedEof.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_follow_each_other() {
        let text = "HTTP/1.1 200 OK\r\nContent-Length: 2\r\nA: b:c\r\n\r\n17\
                    HTTP/1.1 503 No\r\ntransfer-encoding: chunked\r\n\r\n3\r\nabc\r\n1\r\nd\r\n0\r\n\r\n";
        let mut from = text.as_bytes();
        let first = Message::read(&mut from).unwrap().unwrap();
        assert_eq!(
            (first.status(), first.body.as_str(), first.header("a")),
            (200, "17", Some("b:c"))
        );
        let second = Message::read(&mut from).unwrap().unwrap();
        assert_eq!((second.status(), second.body.as_str()), (503, "abcd"));
        assert_eq!(Message::read(&mut from).unwrap(), None);
    }

    #[test]
    fn one_that_is_cut_is_an_error() {
        assert!(Message::read(&mut "GET / HTTP/1.1\r\nA: b\r\n".as_bytes()).is_err());
        let cut = "HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\n17";
        assert!(Message::read(&mut cut.as_bytes()).is_err());
        let frame = frame("row 17");
        assert_eq!(read_frame(&mut &frame[..]).unwrap(), "row 17");
        assert!(read_frame(&mut &frame[..7]).is_err());
    }
}
