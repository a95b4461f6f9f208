//! One SMTP session: hands a message to a mail server, and reports the result for each address. It blocks.

use std::error::Error as _;
use std::io::{self, ErrorKind};
use std::time::Duration;

use lettre::Address;
use lettre::transport::smtp::authentication::{Credentials, DEFAULT_MECHANISMS};
use lettre::transport::smtp::client::{SmtpConnection, TlsParameters};
use lettre::transport::smtp::commands::{Data, Mail, Rcpt};
use lettre::transport::smtp::extension::{ClientId, Extension, MailBodyParameter, MailParameter};
use lettre::transport::smtp::{Error, SMTP_PORT, SUBMISSION_PORT, SUBMISSIONS_PORT};

use blixard_outbound::excerpt;
use blixard_outbound::{Retry, SendError};

/// Time limit for opening a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);
/// Time limit for the greeting and each command. RFC 5321 asks for this at least (4.5.3.2), and for less at `DATA`.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(5 * 60);
/// Time limit for the answer to the message, from the same section. The server has the message by then, so a client
/// that gives up sends it twice.
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(10 * 60);
/// Time limit for the answer to `QUIT`, which changes nothing.
const QUIT_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Encryption {
    None,
    StartTls,
    Tls,
}

impl Encryption {
    pub(super) fn usual_port(self) -> u16 {
        match self {
            Self::None => SMTP_PORT,
            Self::StartTls => SUBMISSION_PORT,
            Self::Tls => SUBMISSIONS_PORT,
        }
    }
}

/// Mail server, and the way to log in to it.
#[derive(Clone)]
pub(super) struct Server {
    pub(super) host: String,
    pub(super) port: u16,
    pub(super) encryption: Encryption,
    /// User and password.
    pub(super) login: Option<(String, String)>,
    /// True if the password had percent escapes. The user may have meant them literally, so a failed login gives a
    /// hint.
    pub(super) has_escaped_password: bool,
    /// Name in `EHLO`. Without one, it is that of this host.
    pub(super) client_name: Option<String>,
}

impl Server {
    /// Sends a message. Returns a result for each address.
    pub(super) fn send(
        &self,
        from: &Address,
        to: &[Address],
        content: &[u8],
    ) -> Vec<Result<(), SendError>> {
        let name = self
            .client_name
            .clone()
            .or_else(host_name)
            .map(ClientId::Domain)
            .unwrap_or_default();
        let results = self.session(&name, from, to, content);

        // Strict servers refuse an `EHLO` name that is not in the DNS, but must accept an IP address, which the default
        // `ClientId` is.

        if self.client_name.is_none() && results.iter().all(refuses_name) {
            return self.session(&ClientId::default(), from, to, content);
        }
        results
    }

    fn session(
        &self,
        name: &ClientId,
        from: &Address,
        to: &[Address],
        content: &[u8],
    ) -> Vec<Result<(), SendError>> {
        let mut connection = match self.open(name) {
            Ok(connection) => connection,
            Err(error) => return vec![Err(error); to.len()],
        };

        // An address keeps its own refusal. All others share the outcome of the transaction.
        let mut results = vec![Ok(()); to.len()];
        let sent = self.transaction(&mut connection, from, to, content, &mut results);
        let _ = connection.set_timeout(Some(QUIT_TIMEOUT));
        connection.abort();
        results
            .into_iter()
            .map(|result| result.and(sent.clone()))
            .collect()
    }

    /// Connects, turns on encryption, and logs in.
    fn open(&self, name: &ClientId) -> Result<SmtpConnection, SendError> {
        let tls =
            (self.encryption != Encryption::None).then(|| TlsParameters::new(self.host.clone()));
        let tls = tls
            .transpose()
            .map_err(|error| self.failure("prepare TLS", &error))?;
        let wrapper = tls.as_ref().filter(|_| self.encryption == Encryption::Tls);

        // lettre has one time limit for connecting and for the greeting. The first attempt uses the short limit, to
        // report a blocked port soon. If the server has accepted the connection but not greeted, a second attempt waits
        // longer.
        let connect = |limit| {
            SmtpConnection::connect((&*self.host, self.port), Some(limit), name, wrapper, None)
        };
        let connected = match connect(CONNECT_TIMEOUT) {
            Err(error) if is_silent(&error) => connect(COMMAND_TIMEOUT),
            connected => connected,
        };
        let mut connection = connected.map_err(|error| self.failure("connect", &error))?;
        set_timeout(&mut connection, COMMAND_TIMEOUT)?;

        if self.encryption == Encryption::StartTls
            && let Some(tls) = &tls
        {
            if !connection.can_starttls() {
                let reason = "the mail server does not offer STARTTLS: use smtps://, or add &tls=none on a trusted network";
                return Err(SendError::new(reason.to_owned(), Retry::Briefly));
            }
            connection
                .starttls(tls, name)
                .map_err(|error| self.failure("start TLS", &error))?;
        }

        if let Some((user, password)) = self.login.clone() {
            connection
                .auth(DEFAULT_MECHANISMS, &Credentials::new(user, password))
                .map_err(|error| {
                    let mut failure = self.failure("log in", &error);
                    if error.is_permanent() && self.has_escaped_password {
                        failure.reason += "; if % is a character of the password, write it as %25";
                    }
                    failure
                })?;
        }
        Ok(connection)
    }

    /// Sends the message to the addresses that the server accepts, and records the refusals of the others.
    fn transaction(
        &self,
        connection: &mut SmtpConnection,
        from: &Address,
        to: &[Address],
        content: &[u8],
        results: &mut [Result<(), SendError>],
    ) -> Result<(), SendError> {
        // Only an international address, which is in the headers too, makes the content other than ASCII.
        let options = [
            (Extension::SmtpUtfEight, MailParameter::SmtpUtfEight),
            (
                Extension::EightBitMime,
                MailParameter::Body(MailBodyParameter::EightBitMime),
            ),
        ];
        let server = connection.server_info();
        let options = options
            .into_iter()
            .filter(|(extension, _)| !content.is_ascii() && server.supports_feature(*extension))
            .map(|(_, parameter)| parameter)
            .collect();
        connection
            .command(Mail::new(Some(from.clone()), options))
            .map_err(|error| self.failure("name the sender", &error))?;

        for (address, result) in to.iter().zip(&mut *results) {
            match connection.command(Rcpt::new(address.clone(), Vec::new())) {
                Ok(_) => {}
                Err(error) if error.status().is_some() => {
                    *result = Err(self.failure(address.as_ref(), &error))
                }
                Err(error) => return Err(self.failure("name the recipients", &error)),
            }
        }
        if results.iter().all(Result::is_err) {
            return Ok(());
        }

        connection
            .command(Data)
            .map_err(|error| self.failure("send the message", &error))?;
        set_timeout(connection, MESSAGE_TIMEOUT)?;
        connection
            .message(content)
            .map(drop)
            .map_err(|error| self.failure("send the message", &error))
    }

    /// Describes the failure of a step. RFC 5321 tells clients not to repeat what a server has refused with 5xx.
    fn failure(&self, step: &str, error: &Error) -> SendError {
        let secrets: Vec<String> = self
            .login
            .iter()
            .map(|(_, password)| password.clone())
            .collect();
        let cause = excerpt(
            &error
                .source()
                .map_or_else(|| error.to_string(), ToString::to_string),
            &secrets,
        );
        let cause = match error.status() {
            Some(code) => format!("the mail server answered {code} {cause}"),
            None if is_silent(error) => "the mail server does not answer".to_owned(),
            None => cause,
        };

        let retry = if error.is_permanent() {
            Retry::Never
        } else if error.is_client() {
            Retry::Briefly
        } else {
            Retry::Always
        };
        SendError::new(format!("{step}: {cause}"), retry)
    }
}

/// Returns true if the server has refused the client's name. SMTP has no code for that, only the server's own words.
fn refuses_name(result: &Result<(), SendError>) -> bool {
    let Err(error) = result else {
        return false;
    };
    let reason = error.reason.to_lowercase();
    reason.contains("helo") || reason.contains("ehlo")
}

fn set_timeout(connection: &mut SmtpConnection, limit: Duration) -> Result<(), SendError> {
    connection
        .set_timeout(Some(limit))
        .map_err(|error| SendError::new(error.to_string(), Retry::Always))
}

/// Returns true if the time limit passed on an open connection.
fn is_silent(error: &Error) -> bool {
    let source = error
        .source()
        .and_then(|source| source.downcast_ref::<io::Error>());
    source.is_some_and(|source| source.kind() == ErrorKind::WouldBlock)
}

/// Returns the name of this host, with its domain if that is known. Returns `None` if the name is not valid in the DNS.
fn host_name() -> Option<String> {
    let name = nix::unistd::gethostname().ok()?.into_string().ok()?;
    let name = qualified(
        &name,
        &std::fs::read_to_string("/etc/hosts").unwrap_or_default(),
    );

    name.split('.').all(is_dns_label).then_some(name)
}

fn is_dns_label(label: &str) -> bool {
    !label.is_empty()
        && label
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
}

/// Completes a host name by the text of `/etc/hosts`, where Debian and others keep the domain.
fn qualified(name: &str, hosts: &str) -> String {
    let lines = hosts
        .lines()
        .map(|line| line.split('#').next().unwrap_or_default());
    let mut names = lines.flat_map(|line| line.split_whitespace().skip(1));
    names
        .find(|full| full.split_once('.').is_some_and(|(host, _)| host == name))
        .unwrap_or(name)
        .to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_host_name_gets_its_domain() {
        let hosts = "127.0.0.1 localhost # vms.old\n10.0.0.2 vms2.example.org\n127.0.1.1\tvms.example.org vms\n";
        assert_eq!(qualified("vms", hosts), "vms.example.org");
        assert_eq!(qualified("other", hosts), "other");
        assert_eq!(qualified("vms.example.net", hosts), "vms.example.net");
    }
}
