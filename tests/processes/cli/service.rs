//! What a service manager and its operator wait for.

use catstore_harness::{TestEnv, WAIT_TIMEOUT, free_port};
use std::os::unix::net::UnixDatagram;

#[test]
#[ignore = "make test-all"]
fn start_returns_without_the_peers_and_status_waits_for_them() {
    let env = TestEnv::new();
    let path = env.path("notify");
    let socket = UnixDatagram::bind(&path).unwrap();
    socket.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    let receive = || {
        let mut buffer = [0; 256];
        let length = socket.recv(&mut buffer).unwrap();
        String::from_utf8_lossy(&buffer[..length]).into_owned()
    };
    let ports = [free_port(), free_port(), free_port()];
    let peers = ports.map(|port| port.to_string()).join(",");
    let [first, second, third] = ports.map(|port| env.node_spec("server", port, &["--peers", &peers]));

    let _first = first.env("NOTIFY_SOCKET", path.to_str().unwrap()).launch();
    assert_eq!(receive(), "READY=1");

    let _others = [second.launch(), third.launch()];
    let status = env.run(&["status", "--wait", "--json", "--master", &peers]).assert_exit(0).json();
    assert_eq!(status["groups"][0]["voters"].as_array().unwrap().len(), 3, "{status}");
    assert_eq!(receive(), "READY=1");
    assert_eq!(receive(), format!("STATUS=joined cluster {}", status["cluster"].as_str().unwrap()));
}
