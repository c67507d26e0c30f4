//! A command that is ready to be written.

use core::fmt::NumBuffer;

use redis::Cmd;

pub(crate) const LINE_BREAKS: [char; 2] = ['\r', '\n'];

pub(crate) enum Encoded<'a> {
    Cmd(Cmd),
    /// Five words and an optional number. This form needs no allocation.
    Short([&'a str; 5], Option<u64>),
}

impl Encoded<'_> {
    /// Appends the command in the Redis protocol.
    pub(crate) fn write(&self, out: &mut Vec<u8>) {
        match self {
            Self::Cmd(command) => command.write_packed_command(out),
            Self::Short(words, number) => {
                out.extend_from_slice(if number.is_some() {
                    b"*6\r\n"
                } else {
                    b"*5\r\n"
                });
                for word in words {
                    write_word(out, word);
                }
                if let Some(number) = number {
                    write_word(out, number.format_into(&mut NumBuffer::new()));
                }
            }
        }
    }

    pub(crate) fn into_cmd(self) -> Cmd {
        match self {
            Self::Cmd(command) => command,
            Self::Short(words, number) => std::mem::take(command(&words).arg(number)),
        }
    }
}

impl From<Cmd> for Encoded<'_> {
    fn from(command: Cmd) -> Self {
        Self::Cmd(command)
    }
}

/// Builds a command from its name and arguments.
pub(crate) fn command(words: &[&str]) -> Cmd {
    let mut command = Cmd::new();
    command.arg(words);
    command
}

/// Returns `true` if this argument must not be part of a command that the server may not know.
///
/// Kvrocks and Envoy quote the arguments of an unknown command unchanged. The text after a line
/// break would be read as the reply to the next command.
pub(crate) fn has_line_break(argument: &str) -> bool {
    argument.contains(LINE_BREAKS)
}

fn write_word(out: &mut Vec<u8>, word: &str) {
    out.push(b'$');
    out.extend_from_slice(word.len().format_into(&mut NumBuffer::new()).as_bytes());
    out.extend_from_slice(b"\r\n");
    out.extend_from_slice(word.as_bytes());
    out.extend_from_slice(b"\r\n");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_form_has_the_bytes_of_the_redis_crate() {
        let long = "é\r\n".repeat(300);
        for number in [None, Some(0), Some(u64::MAX)] {
            let command = Encoded::Short(["SET", &long, "", "NX", "PX"], number);
            let mut bytes = Vec::new();
            command.write(&mut bytes);
            assert_eq!(bytes, command.into_cmd().get_packed_command());
        }
    }
}
