//! Commands and expected replies as lines of text, for tests on a [`Connection`].
//!
//! Every method gives up after [`TIMEOUT`], and its error names the command. Replies are compared in the
//! notation of [`Value`]'s `Display`.

use anyhow::{Context, Result, ensure};

use crate::client::connection::{Connection, Value, words};
use crate::wait::TIMEOUT;

impl Connection {
    /// Runs a command whose arguments are separated by spaces. Returns its reply, which may be an error.
    ///
    /// # Errors
    /// When no reply arrives.
    pub async fn run(&mut self, command: &str) -> Result<Value> {
        self.call_within(TIMEOUT, &words(command)).await.with_context(|| command.to_owned())
    }

    /// Like [`Connection::run`], with the reply as text.
    ///
    /// # Errors
    /// When no reply arrives.
    pub async fn reply_to(&mut self, command: &str) -> Result<String> {
        Ok(self.run(command).await?.to_string())
    }

    /// The next reply or message, as text.
    ///
    /// # Errors
    /// When nothing arrives.
    pub async fn next_reply(&mut self) -> Result<String> {
        Ok(self.receive_within(TIMEOUT).await?.context("nothing arrived")?.to_string())
    }

    /// Like [`Connection::run`], and checks that the reply contains `part`.
    ///
    /// # Errors
    /// When it does not.
    pub async fn expect_reply(&mut self, command: &str, part: &str) -> Result<()> {
        let reply = self.reply_to(command).await?;
        ensure!(reply.contains(part), "{command}: expected {part:?}, got {reply}");
        Ok(())
    }

    /// Runs lines of the form `COMMAND; COMMAND => part of the last reply`.
    ///
    /// Each space ends an argument, except between backticks. `\n` stands for a line break.
    ///
    /// # Errors
    /// When a line's last reply lacks that part, or an earlier reply is an error.
    pub async fn expect(&mut self, script: &str) -> Result<()> {
        ensure!(!script.trim().is_empty(), "the script is empty");
        for line in script.trim().lines().map(str::trim) {
            let (commands, part) = line.split_once(" => ").context("a line needs an expected reply")?;
            let mut reply = Value::Null;
            for command in commands.split("; ") {
                ensure!(reply.error().is_none(), "{line}: got {reply}");
                let arguments = split_arguments(command);
                reply = self.call_within(TIMEOUT, &arguments).await.with_context(|| line.to_owned())?;
            }
            ensure!(reply.to_string().contains(part), "{line}: got {reply}");
        }
        Ok(())
    }
}

fn split_arguments(command: &str) -> Vec<String> {
    let mut arguments = Vec::new();
    let mut argument = String::new();
    let mut is_quoted = false;
    for character in command.replace("\\n", "\n").chars() {
        match character {
            '`' => is_quoted = !is_quoted,
            ' ' if !is_quoted => arguments.push(std::mem::take(&mut argument)),
            _ => argument.push(character),
        }
    }
    arguments.push(argument);
    arguments
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt;

    use super::*;

    async fn expect(script: &str, replies: &str) -> Result<()> {
        let (client, mut server) = tokio::io::duplex(1024);
        server.write_all(replies.as_bytes()).await?;
        Connection::over(client).expect(script).await
    }

    #[tokio::test]
    async fn a_script_fails_on_a_wrong_reply_or_an_earlier_error() {
        let script = "SET a 1; GET a => \"1\"\n GET b => ERR";
        expect(script, "+OK\r\n$1\r\n1\r\n-ERR no\r\n").await.unwrap();
        for replies in ["+OK\r\n$1\r\n1\r\n+OK\r\n", "-ERR no\r\n$1\r\n1\r\n-ERR no\r\n"] {
            let error = expect(script, replies).await.unwrap_err();
            assert!(error.to_string().contains(": got "), "{error}");
        }
        expect("GET a", "+OK\r\n").await.unwrap_err();
    }

    #[test]
    fn arguments_may_be_empty_or_contain_spaces() {
        assert_eq!(split_arguments(r"A  `b c\nd` ~*"), ["A", "", "b c\nd", "~*"]);
    }
}
