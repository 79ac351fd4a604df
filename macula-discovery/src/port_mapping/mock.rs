//! A router on the loopback interface that speaks one port mapping protocol.

use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream, UdpSocket};

use super::router::Router;

/// The local port of the node under test.
pub(super) const LOCAL_PORT: u16 = 4000;

/// The router's external address.
pub(super) const EXTERNAL_IP: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 1);

const SERVICE: &str = "urn:schemas-upnp-org:service:WANIPConnection:1";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Protocol {
    Pcp,
    NatPmp,
    Upnp,
}

#[derive(Debug, Default)]
pub(super) struct State {
    /// The only protocol that the router supports. Requests in other protocols are refused.
    pub(super) protocol: Option<Protocol>,
    /// The external port that PCP and NAT-PMP assign.
    pub(super) offered_port: u16,
    /// Whether UPnP rejects finite leases, and rejects an external port equal to [`LOCAL_PORT`].
    pub(super) is_restrictive: bool,
    pub(super) mapped_port: Option<u16>,
    /// The external ports whose removal was requested by UPnP.
    pub(super) removed_ports: Vec<u16>,
}

pub(super) type Shared = Arc<Mutex<State>>;

pub(super) async fn start(state: State) -> (Router, Shared) {
    let state = Arc::new(Mutex::new(state));
    // PCP uses a fixed port, so each mock router needs a separate IP address.
    let ip = Ipv4Addr::new(127, rand::random_range(1..255), rand::random(), rand::random_range(1..255));
    let pcp = UdpSocket::bind((ip, crab_nat::GATEWAY_PORT)).await.unwrap();
    let ssdp = UdpSocket::bind((ip, 0)).await.unwrap();
    let http = TcpListener::bind((ip, 0)).await.unwrap();
    let router = Router {
        gateway: Some(ip),
        ssdp: SocketAddrV4::new(ip, ssdp.local_addr().unwrap().port()),
        local: SocketAddrV4::new(Ipv4Addr::LOCALHOST, LOCAL_PORT),
    };
    let location: SocketAddr = http.local_addr().unwrap();
    let found = format!("HTTP/1.1 200 OK\r\nLOCATION: http://{location}/device\r\n\r\n");
    tokio::spawn(serve_udp(ssdp, move |_| found.clone().into_bytes()));
    let shared = state.clone();
    tokio::spawn(serve_udp(pcp, move |request| answer_datagram(&mut shared.lock(), request)));
    let shared = state.clone();
    tokio::spawn(async move {
        while let Ok((stream, _)) = http.accept().await {
            serve_http(stream, &shared).await;
        }
    });
    (router, state)
}

async fn serve_udp(socket: UdpSocket, answer: impl Fn(&[u8]) -> Vec<u8>) {
    let mut request = [0; 1_100];
    while let Ok((length, from)) = socket.recv_from(&mut request).await {
        let response = answer(&request[..length]);
        socket.send_to(&response, from).await.unwrap();
    }
}

/// Answers a PCP (RFC 6887 §11.1) or NAT-PMP (RFC 6886 §3.3) request, granting leases of two seconds.
fn answer_datagram(state: &mut State, request: &[u8]) -> Vec<u8> {
    const NOT_AUTHORIZED: u8 = 2;
    // A NAT-PMP request for the external address (RFC 6886 §3.2).
    if matches!(request, [0, 0]) {
        return [&[0, 0x80, 0, 0][..], &[0; 4], &EXTERNAL_IP.octets()].concat();
    }
    let is_pcp = request[0] == 2;
    let protocol = if is_pcp { Protocol::Pcp } else { Protocol::NatPmp };
    let is_removal = request[if is_pcp { 4..8 } else { 8..12 }] == [0; 4];
    let mut result = NOT_AUTHORIZED;
    if state.protocol == Some(protocol) {
        result = 0;
        state.mapped_port = (!is_removal).then_some(state.offered_port);
    }
    let lifetime = [0, 0, 0, if is_removal { 0 } else { 2 }];
    let port = if is_removal { 0 } else { state.offered_port }.to_be_bytes();
    if is_pcp {
        let ip = EXTERNAL_IP.to_ipv6_mapped().octets();
        [&[2, 0x81, 0, result][..], &lifetime, &[0; 16], &request[24..42], &port, &ip].concat()
    } else {
        [&[0, 0x81, 0, result][..], &[0; 4], &request[4..6], &port, &lifetime].concat()
    }
}

async fn serve_http(stream: TcpStream, state: &Shared) {
    let mut stream = BufReader::new(stream);
    let mut head = String::new();
    while stream.read_line(&mut head).await.unwrap() > "\r\n".len() {}
    let head = head.to_lowercase();
    let length = between(&head, "content-length: ", "\r").map_or(0, |length| length.parse().unwrap());
    let mut body = vec![0; length];
    stream.read_exact(&mut body).await.unwrap();
    let xml = match between(&head, " ", " ").unwrap() {
        "/device" => format!(
            "<root><device><serviceList><service><serviceType>{SERVICE}</serviceType>\
             <SCPDURL>/actions</SCPDURL><controlURL>/control</controlURL></service></serviceList>\
             </device></root>"
        ),
        "/actions" => {
            let add = action("AddPortMapping", &["NewExternalPort", "NewLeaseDuration"]);
            let delete = action("DeletePortMapping", &["NewExternalPort"]);
            format!("<scpd><actionList>{add}{delete}</actionList></scpd>")
        }
        _ => {
            let answer = control(&mut state.lock(), &String::from_utf8_lossy(&body));
            format!("<Envelope><Body>{answer}</Body></Envelope>")
        }
    };
    let response =
        format!("HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{xml}", xml.len());
    stream.write_all(response.as_bytes()).await.unwrap();
}

fn action(name: &str, arguments: &[&str]) -> String {
    let argument = |name: &&str| format!("<argument><name>{name}</name><direction>in</direction></argument>");
    let arguments: String = arguments.iter().map(argument).collect();
    format!("<action><name>{name}</name><argumentList>{arguments}</argumentList></action>")
}

/// Answers a SOAP request.
fn control(state: &mut State, request: &str) -> String {
    let fault = |code: u16, name: &str| {
        let error = format!("<errorCode>{code}</errorCode><errorDescription>{name}</errorDescription>");
        format!("<Fault><detail><UPnPError>{error}</UPnPError></detail></Fault>")
    };
    if request.contains("GetExternalIPAddress") {
        let ip = format!("<NewExternalIPAddress>{EXTERNAL_IP}</NewExternalIPAddress>");
        return format!("<GetExternalIPAddressResponse>{ip}</GetExternalIPAddressResponse>");
    }
    let port: u16 = between(request, "<NewExternalPort>", "<").unwrap().parse().unwrap();
    match between(request, "<NewLeaseDuration>", "<") {
        _ if state.protocol != Some(Protocol::Upnp) => fault(606, "Action not authorized"),
        None => {
            state.removed_ports.push(port);
            state.mapped_port.take_if(|mapped| *mapped == port);
            "<DeletePortMappingResponse/>".into()
        }
        Some(seconds) if state.is_restrictive && seconds != "0" => fault(725, "OnlyPermanentLeasesSupported"),
        Some(_) if state.is_restrictive && port == LOCAL_PORT => fault(718, "ConflictInMappingEntry"),
        Some(_) => {
            state.mapped_port = Some(port);
            "<AddPortMappingResponse/>".into()
        }
    }
}

fn between<'a>(text: &'a str, before: &str, after: &str) -> Option<&'a str> {
    Some(text.split_once(before)?.1.split_once(after)?.0)
}
