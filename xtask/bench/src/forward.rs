//! Measures a download through `macula_ctl forward`, compared with two `socat` processes that use TLS between them.

use std::io::{self, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Instant;

use macula_testkit::blocking::wait_until;
use macula_testkit::process::{Process, status_kib};
use macula_testkit::reserve_addr;

const RUNS: usize = 5;
const BLOCK_BYTES: usize = 1_000_000;

#[derive(clap::Args)]
pub(crate) struct Options {
    /// The `macula_ctl` to measure
    #[arg(long, value_name = "PATH", default_value = "target/release/macula_ctl")]
    binary: PathBuf,
    /// Size of each download
    #[arg(long, default_value_t = 1_000)]
    megabytes: usize,
}

/// A local port that leads to the source, and the processes behind it.
struct Forwarder {
    name: &'static str,
    address: SocketAddr,
    processes: Vec<Process>,
}

pub(crate) fn run(options: &Options) -> io::Result<()> {
    let home = tempfile::tempdir()?;
    let source = serve(options.megabytes)?;
    let forwarders =
        [macula(&options.binary.canonicalize()?, home.path(), source)?, socat(home.path(), source)?];
    for Forwarder { name, address, .. } in &forwarders {
        wait_until(name, || TcpStream::connect(address).is_ok());
    }
    let mut rates = [Vec::new(), Vec::new()];
    for _ in 0..RUNS {
        for (forwarder, rates) in forwarders.iter().zip(&mut rates) {
            rates.push(download(forwarder.address, options.megabytes)?);
        }
    }
    let [macula, socat] = rates.map(|mut rates| *rates.select_nth_unstable_by(RUNS / 2, f64::total_cmp).1);
    println!("Macula {macula:.0} MB/s, socat with TLS {socat:.0} MB/s, ratio {:.2}", macula / socat);
    let peaks = forwarders[0].processes.iter().filter_map(|it| Some(status_kib(it.id()?, "VmHWM:")? / 1024));
    println!("peak memory of the server, the site and `forward`: {:?} MiB", peaks.collect::<Vec<_>>());
    Ok(())
}

/// Starts the source, which sends its data to each client that has sent a byte.
fn serve(megabytes: usize) -> io::Result<SocketAddr> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let address = listener.local_addr()?;
    std::thread::spawn(move || {
        let block = vec![7; BLOCK_BYTES];
        for mut socket in listener.incoming().flatten() {
            let _ = socket
                .read_exact(&mut [0])
                .and_then(|()| (0..megabytes).try_for_each(|_| socket.write_all(&block)));
        }
    });
    Ok(address)
}

/// Returns the rate in MB/s.
fn download(address: SocketAddr, megabytes: usize) -> io::Result<f64> {
    let begun = Instant::now();
    let mut socket = TcpStream::connect(address)?;
    socket.write_all(&[0])?;
    let mut block = vec![0; BLOCK_BYTES];
    (0..megabytes).try_for_each(|_| socket.read_exact(&mut block))?;
    Ok(megabytes as f64 / begun.elapsed().as_secs_f64())
}

fn macula(binary: &Path, home: &Path, source: SocketAddr) -> io::Result<Forwarder> {
    let ctl = |line: &str| {
        let mut ctl = command(binary, line, home);
        ctl.env_clear().env("HOME", home).env("XDG_RUNTIME_DIR", home);
        ctl.env("MACULA_FORWARD_SERVICES", format!("source={source}"));
        ctl
    };
    output(ctl("mesh create bench"))?;
    let server = spawn(ctl("start --listen 127.0.0.1:0"))?;
    wait_until("the server", || output(ctl("health --ready")).is_ok());
    let ticket = output(ctl("invite"))?;
    let site = spawn(ctl(&format!("start --name site --listen 127.0.0.1:0 --join {ticket}")))?;
    wait_until("the site", || output(ctl("--site site status")).is_ok());
    let address = reserve_addr();
    let forward = spawn(ctl(&format!("forward site source --port {}", address.port())))?;
    Ok(Forwarder { name: "macula_ctl", address, processes: vec![server, site, forward] })
}

fn socat(home: &Path, source: SocketAddr) -> io::Result<Forwarder> {
    let request = "req -x509 -newkey ed25519 -nodes -subj /CN=bench -keyout key.pem -out cert.pem";
    output(command("openssl", request, home))?;
    let [address, middle] = [(); 2].map(|()| reserve_addr());
    let listen = |address: SocketAddr| format!("LISTEN:{},bind=127.0.0.1,reuseaddr,fork", address.port());
    let far = format!("OPENSSL-{},cert=cert.pem,key=key.pem,verify=0 TCP:{source}", listen(middle));
    let near = format!("TCP-{} OPENSSL:{middle},verify=0", listen(address));
    let processes = vec![spawn(command("socat", &far, home))?, spawn(command("socat", &near, home))?];
    Ok(Forwarder { name: "socat", address, processes })
}

fn command(program: impl AsRef<Path>, arguments: &str, directory: &Path) -> Command {
    let mut command = Command::new(program.as_ref());
    command.args(arguments.split_whitespace()).current_dir(directory);
    command
}

fn spawn(mut command: Command) -> io::Result<Process> {
    let spawned = Process::spawn(command.stdout(Stdio::null()).stderr(Stdio::null()));
    spawned.map_err(|error| io::Error::other(format!("{}: {error}", command.get_program().display())))
}

fn output(mut command: Command) -> io::Result<String> {
    match command.output() {
        Ok(output) if output.status.success() => Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
        failure => Err(io::Error::other(format!("{}: {failure:?}", command.get_program().display()))),
    }
}
