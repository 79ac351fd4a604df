//! Runs each program in `examples/` as its README describes, as several processes over real sockets.

use macula_testkit::blocking::wait_until;

use crate::processes::Program;

#[test]
fn chat_room() {
    let mut anna = Program::start("chat_room", &["--nick", "anna"]);
    let join = anna.join_addr();
    anna.expect("* you are in lobby");
    let mut bert = Program::start("chat_room", &["--nick", "bert", "--join", &join]);
    bert.expect("* you are in lobby");
    anna.expect("[lobby] * bert entered");
    let mut cleo = Program::start("chat_room", &["--nick", "cleo", "--join", &join, "--room", "garden"]);
    cleo.expect("* you are in garden");

    bert.send_line("hello anna");
    anna.expect("[lobby] bert: hello anna");
    anna.send_line("hello \u{7}bert");
    bert.expect("[lobby] anna: hello \u{fffd}bert");
    bert.send_line("/join garden");
    cleo.expect("[garden] * bert entered");
    cleo.send_line("nobody else here");
    bert.expect("[garden] cleo: nobody else here");

    wait_until("the lobby lists only its own members", || {
        anna.send_line("/who");
        anna.expect_prefix("* in ") == "* in lobby: anna, bert"
    });
    // A member that crashes disappears from the room.
    bert.kill();
    wait_until("bert is no longer listed", || {
        anna.send_line("/who");
        anna.expect_prefix("* in ") == "* in lobby: anna"
    });
    anna.send_line("/leave");
    anna.expect("* you left lobby");
    anna.send_line("anybody?");
    anna.expect("* you are not in a room: use /join ROOM");
    anna.send_line("/quit");
    assert_eq!(anna.wait(), Some(0));
    cleo.close_stdin();
    assert_eq!(cleo.wait(), Some(0));
}

#[test]
fn whiteboard() {
    let mut anna = Program::start("whiteboard", &[]);
    let mut bert = Program::start("whiteboard", &["--join", &anna.join_addr()]);
    anna.send_line("milk two bottles");
    bert.expect("milk: two bottles");
    // Concurrent writes to different notes are both applied.
    anna.send_line("bread one");
    bert.send_line("eggs \u{7}six");
    anna.expect("eggs: \u{fffd}six");
    bert.expect("bread: one");
    bert.send_line("milk");
    bert.send_line("tea hot");
    wait_until("the note about milk is erased", || {
        anna.expect("eggs: \u{fffd}six");
        anna.expect_prefix("") == "tea: hot"
    });
    // The notes survive when their author exits.
    bert.send_line("/quit");
    assert_eq!(bert.wait(), Some(0));
    anna.send_line("milk three bottles");
    anna.expect("bread: one");
    anna.expect("milk: three bottles");
    anna.send_line("/quit");
    assert_eq!(anna.wait(), Some(0));
}

#[test]
fn kv_store() {
    let mut first = Program::start("kv_store", &[]);
    let join = first.join_addr();
    let mut nodes = vec![first];
    nodes.extend((0..4).map(|_| Program::start("kv_store", &["--join", &join])));
    let mut ids: Vec<String> = Vec::new();
    for node in &mut nodes {
        let id = node.expect_prefix("this is node ");
        ids.push(id.rsplit(' ').next().unwrap().to_owned());
        node.expect_prefix("ready");
    }
    for node in &mut nodes {
        wait_until("the node sees all five replicas", || {
            node.ask("status", "status:").starts_with("status: 5 nodes")
        });
    }
    for n in 0..20 {
        nodes[n % 5].send_line(&format!("put key-{n} value {n}"));
        nodes[n % 5].expect_prefix("stored on ");
    }
    nodes[0].send_line("put colour green");
    nodes[0].expect_prefix("stored on ");
    nodes[1].send_line("put colour dark green");
    nodes[1].expect_prefix("stored on ");
    nodes[2].send_line("get colour");
    nodes[2].expect("colour = dark green");
    nodes[2].send_line("delete key-0");
    nodes[2].expect_prefix("deleted on ");

    // Kill two of the key's three owners in turn. Reads and writes continue, and the key is replicated again.
    for value in ["blue", "red"] {
        let copies = copies_of(&mut nodes[0], "colour");
        assert_eq!(copies.len(), 3, "{copies:?}");
        let victim = ids.iter().position(|id| *id == copies[0]).unwrap();
        nodes[victim].kill();
        nodes.remove(victim);
        ids.remove(victim);
        nodes[0].send_line("get colour");
        nodes[0].expect_prefix("colour = ");
        nodes[1].send_line(&format!("put colour {value}"));
        nodes[1].expect_prefix("stored on ");
        nodes[0].send_line("get colour");
        nodes[0].expect(&format!("colour = {value}"));
        let left = format!("status: {} nodes", nodes.len());
        for node in &mut nodes {
            wait_until("the failure is detected", || node.ask("status", "status:").starts_with(&left));
        }
        wait_until("there are three copies again", || {
            let copies = copies_of(&mut nodes[0], "colour");
            copies.len() == 3 && copies.iter().all(|copy| ids.contains(copy))
        });
        for n in 1..20 {
            nodes[2].send_line(&format!("get key-{n}"));
            nodes[2].expect(&format!("key-{n} = value {n}"));
            let key = format!("key-{n}");
            wait_until("the key has three copies again", || copies_of(&mut nodes[0], &key).len() == 3);
        }
    }
    nodes[0].send_line("get key-0");
    nodes[0].expect("key-0 not found");
    nodes[0].send_line("quit");
    assert_eq!(nodes[0].wait(), Some(0));
}

/// Returns the nodes that hold the newest version of `key`.
fn copies_of(node: &mut Program, key: &str) -> Vec<String> {
    let output = node.ask(&format!("where {key}"), &format!("{key} has "));
    output.rsplit(": ").next().unwrap().split(", ").map(str::to_owned).collect()
}

#[test]
fn event_log() {
    let folder = tempfile::tempdir().unwrap();
    let [log, outbox] = ["log", "web"].map(|name| folder.path().join(name).to_str().unwrap().to_owned());
    let mut capture = Program::start("event_log", &["capture", "--data", &log]);
    let join = capture.join_addr();
    capture.expect("capturing events.#");
    let mut web = Program::start(
        "event_log",
        &["publish", "--topic", "events.web", "--data", &outbox, "--join", &join],
    );
    let join = web.join_addr();
    let mut publish = |numbers: std::ops::Range<u32>| {
        for n in numbers {
            web.send_line(&format!("web {n}"));
            web.expect(&format!("published web {n}"));
        }
    };
    publish(0..10);
    capture.kill();
    publish(10..12);
    let mut capture = Program::start("event_log", &["capture", "--data", &log, "--join", &join]);
    capture.expect("capturing events.#");
    publish(12..14);

    let mut worker = Program::start("event_log", &["work", "--join", &join]);
    (0..14).for_each(|n| worker.expect(&format!("{n} events.web web {n}")));
    web.close_stdin();
    assert_eq!(web.wait(), Some(0));
}

#[test]
fn service_mesh() {
    let mut prices = Program::start("service_mesh", &["prices"]);
    let join = prices.join_addr();
    let start = |role: &str| Program::start("service_mesh", &[role, "--join", &join]);
    let mut payments = [start("payments"), start("payments"), start("payments")];
    let mut shops = [start("shop"), start("shop")];
    let mut others = [start("prices"), start("watch")];
    prices.expect_prefix("ready");
    others[0].expect_prefix("ready");
    payments.iter_mut().chain(&mut shops).for_each(|instance| drop(instance.expect_prefix("ready")));
    others[1].expect("7 instances");

    // While orders are being placed, drain one instance, slow down another and kill two more.
    const ORDERS: usize = 400;
    let orders = ["orders", "--count", &ORDERS.to_string(), "--rate", "50", "--join", &join];
    let mut orders = Program::start("service_mesh", &orders);
    orders.expect_prefix("placing ");
    payments[0].expect_prefix("charged ");
    payments[1].expect_prefix("charged ");
    payments[2].expect_prefix("charged ");
    shops[0].send_line("drain");
    shops[0].expect("draining");
    others[1].expect_containing("shop ", "draining");
    prices.kill();
    payments[1].send_line("slow 300");
    payments[0].kill();
    let summary = orders.expect_prefix("orders: ");
    assert_eq!(orders.wait(), Some(0));

    let counts: Vec<usize> = summary.split(' ').filter_map(|word| word.parse().ok()).collect();
    let [charged, failed, unclear] = counts[..] else { panic!("{summary}") };
    println!("{summary}");
    assert_eq!((charged + unclear, failed), (ORDERS, 0), "{summary}");
    // Only calls that were in flight at the crash, or were sent before it was detected, can be unclear.
    assert!(unclear <= ORDERS / 10, "{summary}");
    let mut all: Vec<String> = Vec::new();
    wait_until("all output has been read", || {
        all = payments.iter_mut().flat_map(|one| one.lines_with_prefix("charged ")).collect();
        all.len() >= charged
    });
    // The slow instance has the most calls in flight, so most new calls go to the third instance.
    let shares = payments.each_mut().map(|one| one.lines_with_prefix("charged ").len());
    assert!(shares[1] * 2 < shares[2], "{shares:?}");
    all.sort();
    let distinct = all.len();
    all.dedup();
    assert_eq!(all.len(), distinct, "an order was charged twice");
    assert!((charged..=charged + unclear).contains(&distinct), "{distinct} were charged: {summary}");

    shops[0].send_line("resume");
    shops[0].expect("resumed");
    payments[2].send_line("metrics");
    payments[2].expect_prefix("macula_rpc_handlers_started_total ");
    payments[2].send_line("quit");
    assert_eq!(payments[2].wait(), Some(0));
}

#[test]
fn arcade() {
    const PLAYERS: usize = 40;
    const CRASHES: usize = 3;
    let folder = tempfile::tempdir().unwrap();
    let data = |host: usize| folder.path().join(host.to_string()).display().to_string();
    let mut first = Program::start("arcade", &["host", "--data", &data(0)]);
    let join = first.join_addr();
    let host =
        |at: usize, join: &str| Program::start("arcade", &["host", "--data", &data(at), "--join", join]);
    let mut hosts = vec![first, host(1, &join), host(2, &join)];
    for host in &mut hosts {
        host.join_addr();
        host.expect("ready");
    }
    let crowd = |name: &str| {
        let players = PLAYERS.to_string();
        let args = ["play", "--name", name, "--players", &players, "--every", "150", "--join", &join];
        Program::start("arcade", &args)
    };
    let mut crowds = [crowd("anna"), crowd("bert")];
    // Restarted hosts join through a player process, since any other host may be killed.
    let stable_seed = crowds[0].join_addr();

    let mut coordinator = 0;
    for crash in 0..CRASHES {
        wait_until("a coordinator is elected", || {
            let coordinates = |host: &mut Program| {
                host.lines_with_prefix("coordinator ").last().is_some_and(|line| line.contains("with token"))
            };
            let found = hosts.iter_mut().position(coordinates);
            coordinator = found.unwrap_or(coordinator);
            found.is_some()
        });
        // Kill the coordinator while some players have a game and others are still arriving.
        let goal = (crash + 1) * PLAYERS / (CRASHES + 1);
        wait_until("players have games", || crowds[1].lines_with_prefix("bert-").len() >= goal);
        hosts[coordinator].kill();
        crowds[0].expect_prefix("anna-");
        hosts[coordinator] = host(coordinator, &stable_seed);
        hosts[coordinator].join_addr();
        hosts[coordinator].expect("ready");
    }
    let games = games_of(&mut crowds, PLAYERS);
    assert_eq!(games.len(), 2 * PLAYERS, "each player should have one game");
    for (number, player, other) in &games {
        let back = (number.clone(), other.clone(), player.clone());
        assert!(games.contains(&back), "{other} did not report game {number} against {player}");
    }
    let mut check = Program::start("arcade", &["check", "--join", &hosts[0].join_addr()]);
    let summary = check.expect_containing("", " players, ");
    assert_eq!(check.wait(), Some(0), "{summary}");
    let all = 2 * PLAYERS;
    assert!(
        summary.starts_with(&format!("{all} players, {all} with a game, 0 waiting, 0 twice")),
        "{summary}"
    );
    let coordinators = summary.split(", ").nth(4).unwrap().split(' ').next().unwrap();
    assert!(coordinators.parse::<usize>().unwrap() > CRASHES, "{summary}");
}

/// Waits for the player processes to exit, and returns each reported game as (number, player, opponent).
fn games_of(crowds: &mut [Program], players: usize) -> Vec<(String, String, String)> {
    let mut games = Vec::new();
    for crowd in crowds {
        assert_eq!(crowd.wait(), Some(0));
        wait_until("all output has been read", || {
            let output = crowd.lines_with_prefix("");
            output.iter().filter(|line| line.contains(" plays game ")).count() == players
        });
        for line in crowd.lines_with_prefix("") {
            let words: Vec<&str> = line.split(' ').collect();
            if let [player, "plays", "game", number, "against", other] = words[..] {
                games.push((number.into(), player.into(), other.into()));
            }
        }
    }
    games
}
