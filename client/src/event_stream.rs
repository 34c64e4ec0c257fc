//! Parses the stream of server-sent events from a node (WHATWG HTML, section 9.2).

use std::io::{self, BufRead as _, BufReader, Read};

/// Maximum length of a line. JSON escapes can make a value of 1 MiB six times as long.
const MAX_LINE_BYTES: u64 = 8 << 20;

/// One event, with its data not yet parsed.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct RawEvent {
    pub name: String,
    pub id: String,
    pub data: String,
}

/// The body of a response to `GET /watch`.
pub(crate) struct EventStream(BufReader<Box<dyn Read + Send>>);

impl EventStream {
    pub fn new(body: impl Read + Send + 'static) -> EventStream {
        EventStream(BufReader::new(Box::new(body)))
    }

    /// Reads the next event. The end of the stream is an error, and an incomplete event is never returned.
    pub fn read(&mut self) -> io::Result<RawEvent> {
        let mut event = RawEvent::default();
        loop {
            let mut line = String::new();
            self.0.by_ref().take(MAX_LINE_BYTES).read_line(&mut line)?;
            let line = line.strip_suffix('\n').ok_or(io::ErrorKind::UnexpectedEof)?;
            if line.is_empty() && !event.name.is_empty() {
                return Ok(event);
            }
            let (field, value) = line.split_once(':').unwrap_or((line, ""));
            let value = value.strip_prefix(' ').unwrap_or(value).to_owned();
            match field {
                "event" => event.name = value,
                "id" => event.id = value,
                "data" => event.data = value,
                _ => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_complete_events_are_returned() {
        let text = ": comment\n\nevent: put\nid: 7\ndata: {\"a\": 1}\n\n";
        let expected = RawEvent { name: "put".into(), id: "7".into(), data: "{\"a\": 1}".into() };
        assert_eq!(EventStream::new(text.as_bytes()).read().unwrap(), expected);
        for length in 0..text.len() {
            assert!(EventStream::new(&text.as_bytes()[..length]).read().is_err(), "{length}");
        }
    }
}
