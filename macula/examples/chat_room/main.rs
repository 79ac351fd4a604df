//! A peer-to-peer chat. Each room is a topic, and the directory tracks its members.
//!
//! See `README.md` for usage.

#[path = "../shared/typed.rs"]
mod typed;

use std::collections::BTreeMap;
use std::error::Error;
use std::time::Duration;

use clap::Parser;
use macula::rpc::RegisterOptions;
use macula::{Call, Decode, Json, Message, Node, Publish, Registration};
use serde::{Deserialize, Serialize};
use tokio::task::AbortHandle;

use crate::typed::stdin_lines;

/// Time to wait for all members of a room to acknowledge a message.
const ACK_TIMEOUT: Duration = Duration::from_secs(3);

/// Time to wait for a seed before continuing without peers.
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);

const HELP: &str = "\
messages are sent to the room that you joined last
/join ROOM   join a room           /who    list the room's members
/leave       leave the room        /rooms  list your rooms
/quit        exit (also Ctrl-D or Ctrl-C)";

/// A peer-to-peer chat
#[derive(Parser)]
struct Args {
    /// Nickname shown to other users
    #[arg(long)]
    nick: String,
    /// Room to join at startup
    #[arg(long, default_value = "lobby")]
    room: String,
    /// UDP address to listen on
    #[arg(long, default_value = "[::]:0")]
    listen: String,
    /// Address of a running node, as host:port (repeatable)
    #[arg(long)]
    join: Vec<String>,
}

/// A message published on a room's topic.
#[derive(Serialize, Deserialize)]
struct Line {
    nick: String,
    what: Action,
}

#[derive(Serialize, Deserialize)]
enum Action {
    Entered,
    Left,
    Said(String),
}

struct Chat {
    node: Node,
    nick: String,
    rooms: BTreeMap<String, Room>,
    /// The room that typed messages are sent to.
    current: Option<String>,
}

/// A room that this node has joined.
struct Room {
    /// Registration that lists this user as a member in the directory.
    presence: Registration,
    /// Task that prints incoming messages.
    reader: AbortHandle,
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let args = Args::parse();
    let mut builder = Node::builder().name(&args.nick).listen(&args.listen);
    for seed in &args.join {
        builder = builder.seed(seed);
    }
    let node = builder.start().await?;
    println!("listening on port {}", node.listen_addrs()[0].port());
    if !args.join.is_empty() && tokio::time::timeout(JOIN_TIMEOUT, node.joined()).await.is_err() {
        println!("* no seed has responded yet; retrying in the background");
    }
    let mut chat = Chat { node, nick: args.nick, rooms: BTreeMap::new(), current: None };
    chat.enter(&args.room).await?;
    let mut input = stdin_lines();
    loop {
        let line = tokio::select! {
            line = input.recv() => line,
            _ = tokio::signal::ctrl_c() => None,
        };
        let Some(line) = line.filter(|line| line != "/quit") else { break };
        if let Err(error) = chat.on_line(line.trim()).await {
            println!("* {error}");
        }
    }
    while let Some(room) = chat.rooms.keys().next().cloned() {
        chat.leave(&room).await?;
    }
    chat.node.shutdown().await;
    Ok(())
}

impl Chat {
    async fn on_line(&mut self, line: &str) -> Result<(), Box<dyn Error>> {
        match line.split_once(' ').unwrap_or((line, "")) {
            ("", _) => Ok(()),
            ("/join", room) => self.enter(room.trim()).await,
            ("/leave", _) => {
                let room = self.current_room()?.to_owned();
                self.leave(&room).await
            }
            ("/who", _) => self.print_members().await,
            ("/rooms", _) => {
                println!("* {}", self.rooms.keys().cloned().collect::<Vec<_>>().join(", "));
                Ok(())
            }
            (command, _) if command.starts_with('/') => {
                println!("{HELP}");
                Ok(())
            }
            _ => self.send(self.current_room()?, Action::Said(line.to_owned())).await,
        }
    }

    async fn enter(&mut self, room: &str) -> Result<(), Box<dyn Error>> {
        if !self.rooms.contains_key(room) {
            // Subscribe before announcing presence, so that every listed member receives messages.
            let mut messages = self.node.subscribe(&topic(room)).await?;
            let me = self.node.node_id();
            let shown_as = room.to_owned();
            let reader = tokio::spawn(async move {
                while let Some(message) = messages.recv().await {
                    if message.publisher != me {
                        print(&shown_as, &message);
                    }
                }
            });
            let reader = reader.abort_handle();
            let options = RegisterOptions { description: self.nick.clone(), ..RegisterOptions::default() };
            let nick = self.nick.clone();
            let answer = move |_: Call| {
                let nick = nick.clone();
                async move { macula::reply(nick) }
            };
            let presence = self.node.register_in(self.node.realm(), &presence(room), options, answer).await?;
            self.rooms.insert(room.to_owned(), Room { presence, reader });
            self.send(room, Action::Entered).await?;
        }
        self.current = Some(room.to_owned());
        println!("* you are in {room}");
        Ok(())
    }

    async fn leave(&mut self, room: &str) -> Result<(), Box<dyn Error>> {
        let Some(left) = self.rooms.remove(room) else { return Ok(()) };
        self.node.unregister(left.presence).await?;
        // This node also has to acknowledge the message, so stop the reader only afterwards.
        let sent = self.send(room, Action::Left).await;
        left.reader.abort();
        sent?;
        self.current = self.rooms.keys().next().cloned();
        println!("* you left {room}");
        Ok(())
    }

    /// Publishes a message, and reports the members that did not acknowledge it.
    async fn send(&self, room: &str, what: Action) -> Result<(), Box<dyn Error>> {
        let line = Publish::new(&topic(room), Json(Line { nick: self.nick.clone(), what }))?;
        let delivered = self.node.publish_acknowledged(line, ACK_TIMEOUT).await?;
        for missed in &delivered.missed {
            println!("* message not delivered to node {}: {}", missed.node.short(), missed.reason);
        }
        Ok(())
    }

    /// Prints the members of the current room. The directory omits nodes that have failed.
    async fn print_members(&self) -> Result<(), Box<dyn Error>> {
        let room = self.current_room()?;
        let mut nicks: Vec<_> = self.node.operator().providers(&presence(room)).await?;
        nicks.sort_by(|a, b| a.description.cmp(&b.description));
        let nicks: Vec<_> = nicks.iter().map(|one| sanitize(&one.description)).collect();
        println!("* in {room}: {}", nicks.join(", "));
        Ok(())
    }

    fn current_room(&self) -> Result<&str, String> {
        self.current.as_deref().ok_or_else(|| "you are not in a room: use /join ROOM".into())
    }
}

fn topic(room: &str) -> String {
    format!("chat.{room}")
}

/// Returns the name of the procedure that members of `room` register to announce their presence.
fn presence(room: &str) -> String {
    format!("chat.{room}.here")
}

fn print(room: &str, message: &Message) {
    let Ok(Json(line)) = message.decode::<Json<Line>>() else {
        return println!("[{room}] * node {} sent a malformed message", message.publisher.short());
    };
    let nick = sanitize(&line.nick);
    match line.what {
        Action::Entered => println!("[{room}] * {nick} entered"),
        Action::Left => println!("[{room}] * {nick} left"),
        Action::Said(text) => println!("[{room}] {nick}: {}", sanitize(&text)),
    }
}

/// Replaces control characters, so that peers cannot inject terminal escape sequences.
fn sanitize(text: &str) -> String {
    text.chars().map(|c| if c.is_control() { '\u{fffd}' } else { c }).collect()
}
