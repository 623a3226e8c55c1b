//! Replies that the session gives while a batch is being filled, such as those to SELECT, MULTI and PING. They travel beside the batch and are
//! merged into its replies. So they do not end it, and a pipeline that mixes them with writes needs no more entries than the writes alone.

use kvorum_resp::RespSink;

/// The replies between the commands of a batch.
#[derive(Debug, Default)]
pub(in crate::connection) struct Interleaved {
    bytes: Vec<u8>,
    /// For each run of replies: the number of commands before it, and its end in `bytes`.
    runs: Vec<(usize, usize)>,
}

impl Interleaved {
    /// Bytes of all replies.
    pub(in crate::connection) fn len(&self) -> usize {
        self.bytes.len()
    }

    pub(in crate::connection) fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    /// Adds replies behind the first `commands` commands.
    pub(in crate::connection) fn push(&mut self, commands: usize, replies: &[u8]) {
        self.bytes.extend_from_slice(replies);
        self.runs.pop_if(|(before, _)| *before == commands);
        self.runs.push((commands, self.bytes.len()));
    }

    /// Puts `reply` in the place of each of the commands from number `kept` to `all`, which are the last ones of the batch.
    pub(in crate::connection) fn replace_commands(&mut self, kept: usize, all: usize, reply: &[u8]) {
        let mut tail = Vec::new();
        for commands in kept + 1..=all {
            tail.extend_from_slice(reply);
            tail.extend_from_slice(self.after(commands));
        }
        self.runs.retain(|(before, _)| *before <= kept);
        self.bytes.truncate(self.runs.last().map_or(0, |(_, end)| *end));
        self.push(kept, &tail);
    }

    /// The replies that follow the first `commands` commands.
    pub(in crate::connection) fn after(&self, commands: usize) -> &[u8] {
        let Ok(run) = self.runs.binary_search_by_key(&commands, |(before, _)| *before) else { return &[] };
        let start = run.checked_sub(1).map_or(0, |previous| self.runs[previous].1);
        &self.bytes[start..self.runs[run].1]
    }

    /// Writes the replies of the batch with these between them. A batch whose client wants no replies has none.
    pub(in crate::connection) fn merge(&self, mut replies: &[u8], out: &mut RespSink) {
        let (mut commands, mut start) = (0, 0);
        for &(before, end) in &self.runs {
            let rest = skip(replies, before - commands).unwrap_or_default();
            out.append_raw(&replies[..replies.len() - rest.len()]);
            out.append_raw(&self.bytes[start..end]);
            (replies, commands, start) = (rest, before, end);
        }
        out.append_raw(replies);
    }
}

/// The bytes behind the first `count` replies; `None` when there are fewer.
fn skip(mut bytes: &[u8], mut count: usize) -> Option<&[u8]> {
    while count > 0 {
        let (line, rest) = bytes.split_at(bytes.iter().position(|byte| *byte == b'\n')? + 1);
        // A null has a negative length.
        let length = || str::from_utf8(line.get(1..line.len().checked_sub(2)?)?).ok()?.parse::<usize>().ok();
        (bytes, count) = (rest, count - 1);
        match line[0] {
            b'$' | b'=' => bytes = rest.get(length().map_or(0, |length| length.saturating_add(2))..)?,
            b'*' | b'~' | b'>' => count = count.checked_add(length().unwrap_or(0))?,
            b'%' => count = count.checked_add(length()?.checked_mul(2)?)?,
            _ => {}
        }
    }
    Some(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn merged(between: &Interleaved, replies: &str) -> String {
        let mut out = RespSink::default();
        between.merge(replies.as_bytes(), &mut out);
        String::from_utf8_lossy(out.bytes()).into_owned()
    }

    #[test]
    fn replies_of_every_type_stay_whole() {
        let replies = [
            "$-1\r\n",
            "*-1\r\n",
            "$4\r\n\r\n*1\r\n",
            "*2\r\n%1\r\n+a\r\n~1\r\n_\r\n*0\r\n",
            "=5\r\ntxt:\n\r\n",
        ];
        let mut between = Interleaved::default();
        (1..=replies.len()).for_each(|commands| between.push(commands, b"|"));
        assert_eq!(merged(&between, &replies.concat()), replies.join("|") + "|");
        assert_eq!(merged(&between, ""), "|||||");
    }

    #[test]
    fn the_last_commands_can_become_replies() {
        let mut between = Interleaved::default();
        between.push(1, b"a");
        between.push(3, b"b");
        between.replace_commands(1, 3, b"W");
        between.push(2, b"c");
        assert_eq!(merged(&between, ":1\r\n:2\r\n"), ":1\r\naWWb:2\r\nc");
    }
}
