//! SMTP server that stands in for the one to which a leader sends, and records each command and message.

use std::io::{self, BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex};

/// Function that may answer a command in place of the server. A message counts as the command `.`.
type Rules = dyn Fn(&str) -> Option<&'static str> + Send + Sync;

#[derive(Clone)]
pub(crate) struct MailServer {
    pub(crate) address: String,
    commands: Arc<Mutex<Vec<String>>>,
    /// Messages, each with one of its addresses.
    messages: Arc<Mutex<Vec<(String, String)>>>,
    rules: Arc<Rules>,
}

impl MailServer {
    pub(crate) fn start(
        host: &str,
        rules: impl Fn(&str) -> Option<&'static str> + Send + Sync + 'static,
    ) -> Self {
        let listener = TcpListener::bind((host, 0)).unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let server = Self {
            address,
            commands: Arc::default(),
            messages: Arc::default(),
            rules: Arc::new(rules),
        };

        let serving = server.clone();
        std::thread::spawn(move || {
            for stream in listener.incoming().map_while(Result::ok) {
                let serving = serving.clone();
                std::thread::spawn(move || serving.converse(&stream));
            }
        });
        server
    }

    /// Returns the commands that begin with a text, oldest first.
    pub(crate) fn commands(&self, start: &str) -> Vec<String> {
        self.commands
            .lock()
            .unwrap()
            .iter()
            .filter(|command| command.starts_with(start))
            .cloned()
            .collect()
    }

    /// Returns the messages for an address, oldest first.
    pub(crate) fn inbox(&self, address: &str) -> Vec<String> {
        self.messages
            .lock()
            .unwrap()
            .iter()
            .filter(|(to, _)| to == address)
            .map(|(_, text)| text.clone())
            .collect()
    }

    fn converse(&self, mut stream: &TcpStream) -> io::Result<()> {
        stream.write_all(b"220 test\r\n")?;
        let mut lines = BufReader::new(stream).lines().map_while(Result::ok);
        let mut to = Vec::new();

        while let Some(command) = lines.next() {
            self.commands.lock().unwrap().push(command.clone());
            let answer = match ((self.rules)(&command), &command[..4]) {
                (Some(answer), _) => answer,
                (None, "EHLO") => "250-test\r\n250 AUTH PLAIN",
                (None, "AUTH") => "235 ok",
                (None, "RCPT") => {
                    to.push(
                        command["RCPT TO:".len()..]
                            .trim_matches(['<', '>'])
                            .to_owned(),
                    );
                    "250 ok"
                }
                (None, "DATA") => {
                    stream.write_all(b"354 continue\r\n")?;
                    let text: String = (&mut lines)
                        .take_while(|line| line != ".")
                        .map(|line| line + "\n")
                        .collect();
                    self.messages
                        .lock()
                        .unwrap()
                        .extend(to.drain(..).map(|to| (to, text.clone())));
                    (self.rules)(".").unwrap_or("250 ok")
                }
                (None, _) => "250 ok",
            };
            stream.write_all(format!("{answer}\r\n").as_bytes())?;
        }
        Ok(())
    }
}
