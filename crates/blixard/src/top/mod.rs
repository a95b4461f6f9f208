//! `blixard top`: a dashboard in the terminal.
//!
//! ```text
//! terminal --bytes--> keys --+                +--> draw --frame--> paint --differences--> terminal
//!                            +--> state ------+
//! feed --------updates-------+                +--effects--> requests, console
//! ```
//! One loop owns the state. It waits for no request and no write, so keys work while a node or the terminal is slow.
//! It draws a frame only after a change, and only when the previous one is written: a slow terminal skips frames.

mod child;
mod draw;
mod feed;
mod graphs;
mod keys;
mod listing;
mod paint;
mod state;
mod terminal;
#[cfg(test)]
mod tests;

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, bail};
use blixard_api::{ClientError, Console, Migrate, StopVm, VmView};
use blixard_core::{Power, VmName};
use blixard_runtime::tasks;
use futures::future::select_all;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use crate::commands::vm::console::{self, End, Keyboard};
use crate::failure::Exit;
use crate::support::connect::NodeAddress;
use crate::support::{hosts, output};
use feed::Feed;
use keys::{Decoder, Key};
use paint::Painter;
use state::{Action, Dashboard, Effect, Mode, Progress, console_command, power_command};
use terminal::Terminal;

/// Shortest time between the previous frame and one that answers a key.
const KEY_FRAME_INTERVAL: Duration = Duration::from_millis(40);
/// Shortest time between the previous frame and one that shows new data.
const DATA_FRAME_INTERVAL: Duration = Duration::from_millis(250);
/// Longest time without a frame. The ages in a table grow without new data.
const AGE_INTERVAL: Duration = Duration::from_secs(3);
/// Pause after which an ESC counts as the key.
const ESCAPE_TIMEOUT: Duration = Duration::from_millis(100);

/// Runs `blixard top`.
pub(crate) async fn run(node: NodeAddress) -> anyhow::Result<ExitCode> {
    terminal::check()?;
    node.ask(async |client| {
        // Fails like any other command if no node answers at the start.
        // The screen has a notice of its own for stale data.
        let mut top = Top::open(
            Feed::start(client.accepting_stale(drop).with_members().await?),
            node.flags(),
        )?;
        let exit = top.run().await;
        top.terminal.close().await;
        Ok(exit?.into())
    })
    .await
}

/// Answer to a request that a key has caused.
enum ActionResult {
    Power(VmName, Power, Result<Box<VmView>, ClientError>),
    Console(VmName, Result<Box<Console>, ClientError>),
    /// The reason why the other end has closed a console.
    ConsoleClosed(VmName, anyhow::Error),
    /// A command, and the text of its result.
    Done(String, Result<String, ClientError>),
    /// Words of `blixard vm` that are to run now.
    Run(Vec<String>),
}

/// The dashboard with its inputs and its output.
struct Top {
    dashboard: Dashboard,
    feed: Feed,
    requests: JoinSet<ActionResult>,
    terminal: Terminal,
    painter: Painter,
    input: mpsc::Receiver<Vec<u8>>,
    /// Signals that end the dashboard.
    signals: [Signal; 4],
    resized: Signal,
    drawn_at: Instant,
    /// Time of the next frame, if something may have changed.
    draw_at: Option<Instant>,
    /// Flags that make another command ask the same nodes.
    flags: Vec<String>,
}

/// Waits for one of the signals.
async fn any_of(signals: &mut [Signal]) {
    select_all(signals.iter_mut().map(|signal| Box::pin(signal.recv()))).await;
}

impl Top {
    fn open(feed: Feed, flags: Vec<String>) -> anyhow::Result<Self> {
        // Signals are handled first, so that none ends the process while the terminal is in raw mode.
        let handle = |kind| signal(kind).context("handle signals");
        let signals = [
            handle(SignalKind::interrupt())?,
            handle(SignalKind::terminate())?,
            handle(SignalKind::hangup())?,
            handle(SignalKind::quit())?,
        ];
        Ok(Self {
            resized: handle(SignalKind::window_change())?,
            terminal: Terminal::open()?,
            input: terminal::read_input()?,
            painter: Painter::new(output::wants_colour(&std::io::stdout())),
            dashboard: Dashboard::new(),
            requests: JoinSet::new(),
            drawn_at: Instant::now(),
            draw_at: Some(Instant::now()),
            feed,
            signals,
            flags,
        })
    }

    async fn run(&mut self) -> anyhow::Result<Exit> {
        let mut decoder = Decoder::default();
        let mut typed_at = Instant::now();
        loop {
            let is_writing = self.terminal.is_writing();
            let draw_at = self.draw_at.filter(|_| !is_writing);
            let mut keys = Vec::new();
            tokio::select! {
                // The rest of a sequence that has arrived comes before the timeout of its ESC.
                biased;
                () = any_of(&mut self.signals) => return Ok(Exit::Interrupted),
                written = self.terminal.written(), if is_writing => written?,
                () = sleep_until(draw_at.unwrap_or(typed_at)), if draw_at.is_some() => self.draw()?,
                bytes = self.input.recv() => {
                    let Some(bytes) = bytes else { return Ok(Exit::Interrupted) };
                    keys = decoder.decode(&bytes);
                    typed_at = Instant::now();
                }
                () = sleep_until(typed_at + ESCAPE_TIMEOUT), if decoder.has_escape() => keys.extend(decoder.take_escape()),
                () = sleep_until(self.drawn_at + AGE_INTERVAL), if self.draw_at.is_none() => {
                    self.dashboard.age();
                    self.draw_within(AGE_INTERVAL);
                }
                _ = self.resized.recv() => self.repaint(),
                Some(answer) = self.requests.join_next() => {
                    if let Some(exit) = self.take_answer(answer.context("wait for a request")?).await? {
                        return Ok(exit);
                    }
                    self.draw_within(KEY_FRAME_INTERVAL);
                }
                Some(update) = self.feed.updates.recv() => {
                    let interval = if self.dashboard.is_loading() { KEY_FRAME_INTERVAL } else { DATA_FRAME_INTERVAL };
                    self.dashboard.update(update);
                    self.draw_within(interval);
                }
            }
            if let Some(exit) = keys.into_iter().find_map(|key| self.press(key)) {
                return Ok(exit);
            }
        }
    }

    /// Asks for a frame at most this long after the previous one.
    fn draw_within(&mut self, interval: Duration) {
        let at = self.drawn_at + interval;
        self.draw_at = Some(self.draw_at.map_or(at, |earlier| earlier.min(at)));
    }

    fn repaint(&mut self) {
        self.painter.forget();
        self.draw_within(KEY_FRAME_INTERVAL);
    }

    fn draw(&mut self) -> anyhow::Result<()> {
        if self.terminal.is_restored() {
            bail!("a background task has panicked: report the message above as a bug");
        }
        let text = self
            .painter
            .paint(draw::frame(&mut self.dashboard, terminal::area()));
        if !text.is_empty() {
            self.terminal.write(text);
        }
        self.feed.focus_on(self.dashboard.focus());
        self.drawn_at = Instant::now();
        self.draw_at = None;
        Ok(())
    }

    /// Carries out a key. Returns an exit code if it ends the dashboard.
    fn press(&mut self, key: Key) -> Option<Exit> {
        self.draw_within(KEY_FRAME_INTERVAL);
        match self.dashboard.press(key)? {
            Effect::Quit => return Some(Exit::Success),
            Effect::Repaint => self.repaint(),
            Effect::Power(name, power) => {
                let client = self.feed.client();
                tasks::spawn_in(&mut self.requests, async move {
                    let answer = match power {
                        Power::On => client.start_vm(&name).await,
                        Power::Off => client.stop_vm(&name, &StopVm::default()).await,
                    };
                    ActionResult::Power(name, power, answer.map(Box::new))
                });
            }
            Effect::Delete(name) => {
                let client = self.feed.client();
                tasks::spawn_in(&mut self.requests, async move {
                    let answer = client
                        .delete_vm(&name)
                        .await
                        .map(|()| format!("VM {name} is being deleted"));
                    ActionResult::Done(Action::Delete.command(&name), answer)
                });
            }
            Effect::Migrate(name) => {
                let client = self.feed.client();
                tasks::spawn_in(&mut self.requests, async move {
                    let answer = client.migrate(&name, &Migrate::default()).await;
                    let answer = answer.map(|plan| {
                        format!(
                            "VM {name} moves from {} to {}",
                            hosts::mention(plan.from),
                            hosts::mention(plan.to)
                        )
                    });
                    ActionResult::Done(Action::Migrate.command(&name), answer)
                });
            }
            Effect::Run(words) => drop(tasks::spawn_in(&mut self.requests, async {
                ActionResult::Run(words)
            })),
            Effect::OpenConsole(name) => {
                let client = self.feed.client();
                tasks::spawn_in(&mut self.requests, async move {
                    let answer = client.vm_console(&name).await;
                    ActionResult::Console(name, answer.map(Box::new))
                });
            }
        }
        None
    }

    /// Takes an answer. Returns an exit code if the dashboard has to end.
    async fn take_answer(&mut self, answer: ActionResult) -> anyhow::Result<Option<Exit>> {
        match answer {
            ActionResult::Power(_, _, Ok(view)) => self.dashboard.await_result(&view),
            ActionResult::Power(name, power, Err(error)) => {
                self.dashboard
                    .report_error(power_command(&name, power), &error.into());
            }
            // The user has cancelled the wait.
            ActionResult::Console(name, _)
                if self.dashboard.mode != Mode::Connecting(name.clone()) => {}
            ActionResult::Console(name, answer) => {
                self.dashboard.mode = Mode::Table;
                match answer {
                    Ok(console) => return self.show_console(name, *console).await,
                    Err(error) => self
                        .dashboard
                        .report_error(console_command(&name), &error.into()),
                }
            }
            ActionResult::Done(command, Ok(text)) => {
                self.dashboard.report(command, Progress::Done, &text)
            }
            ActionResult::Done(command, Err(error)) => {
                self.dashboard.report_error(command, &error.into())
            }
            ActionResult::Run(words) => return self.show_command(words).await,
            ActionResult::ConsoleClosed(name, error) => {
                self.dashboard.report_error(console_command(&name), &error)
            }
        }
        Ok(None)
    }

    /// Gives the terminal to another command until it ends.
    async fn show_command(&mut self, words: Vec<String>) -> anyhow::Result<Option<Exit>> {
        let command = format!("blixard vm {}", words.join(" "));
        self.feed.focus_on(feed::Focus::None);
        self.terminal.write(format!(
            "{}$ {command}    (Ctrl-] returns)\r\n",
            terminal::LEAVE
        ));
        let arguments = [&["vm".to_owned()], &words[..], &self.flags].concat();
        let failure = tokio::select! {
            failure = child::run(&arguments, &mut self.terminal, &mut self.input, &mut self.resized) => failure?,
            () = any_of(&mut self.signals) => return Ok(Some(Exit::Interrupted)),
        };
        self.terminal
            .write(format!("{}{}", terminal::AFTER_GUEST, terminal::ENTER));
        self.repaint();
        match failure {
            Some(failure) => self.dashboard.report(command, Progress::Failed, &failure),
            None => self
                .dashboard
                .report(command, Progress::Done, "it has ended"),
        }
        Ok(None)
    }

    /// Gives the terminal to a console until it ends. The console uses the normal screen, which has a history.
    async fn show_console(
        &mut self,
        name: VmName,
        console: Console,
    ) -> anyhow::Result<Option<Exit>> {
        self.feed.focus_on(feed::Focus::None);
        self.terminal.write(format!(
            "{}{}\r\n",
            terminal::LEAVE,
            console::greeting(&name)
        ));
        let (keyboard, typing) = Keyboard::fed_from(&mut self.input);
        let exchange = async {
            self.terminal.written().await?;
            console::exchange(console, keyboard).await
        };
        let end = tokio::select! {
            end = exchange => end?,
            () = any_of(&mut self.signals) => End::Signal,
            never = async { typing.await; std::future::pending().await } => never,
        };
        self.terminal
            .write(format!("{}{}", terminal::AFTER_GUEST, terminal::ENTER));
        self.repaint();
        match end {
            End::Signal => return Ok(Some(Exit::Interrupted)),
            End::Left | End::InputAnswered => {
                self.dashboard.report(
                    console_command(&name),
                    Progress::Done,
                    "you have left the console",
                );
            }
            End::Disconnected => {
                self.dashboard.report(
                    console_command(&name),
                    Progress::Waiting,
                    "the console was closed",
                );
                let client = self.feed.client();
                tasks::spawn_in(&mut self.requests, async move {
                    let failure = console::closed(&client, &name).await;
                    ActionResult::ConsoleClosed(name, failure.into())
                });
            }
        }
        Ok(None)
    }
}
