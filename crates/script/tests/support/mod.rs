//! What the tests of scripts share.

use std::rc::Rc;

use kvorum_script::{Answer, Host, Level, Protocol, Reply, Watchdog};

/// A host without data: it knows ECHO, and keeps the lines for the log.
#[derive(Default)]
pub(crate) struct Plain {
    pub(crate) lines: Vec<(Level, String)>,
    pub(crate) watchdog: Option<Rc<dyn Watchdog>>,
}

impl Host for Plain {
    fn call(&mut self, arguments: &[&[u8]], _: Protocol) -> Answer {
        let reply = match arguments {
            [name, text] if name.eq_ignore_ascii_case(b"echo") => Reply::Bulk(text.to_vec()),
            _ => Reply::Error(b"ERR Unknown Redis command called from script".to_vec()),
        };
        Answer { reply, work: 10 }
    }

    fn may_call(&mut self, arguments: &[&[u8]]) -> Option<bool> {
        arguments[0].eq_ignore_ascii_case(b"echo").then_some(true)
    }

    fn watchdog(&self) -> Option<Rc<dyn Watchdog>> {
        self.watchdog.clone()
    }

    fn seed(&mut self) -> u64 {
        1
    }

    fn log(&mut self, level: Level, text: &[u8]) {
        self.lines.push((level, String::from_utf8_lossy(text).into_owned()));
    }
}
