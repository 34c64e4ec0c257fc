//! The CLI works through a mapped port, as with containers. The node's advertised address differs from the
//! one the client uses and the other nodes are unreachable, so every command must go through the given node.

use catstore_harness::{CmdOutput, Node, TestEnv, binary, run_command, wait_until};
use std::io;
use std::mem::zeroed;
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::fd::AsRawFd;
use std::sync::mpsc::channel;

/// Moves this thread and its future children into a new network namespace that has only a loopback interface.
fn enter_network_namespace() -> io::Result<()> {
    let check = |result: i32| if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) };
    // SAFETY: `unshare` takes only flags and accesses no memory.
    check(unsafe { libc::unshare(libc::CLONE_NEWNET) })?;
    // SAFETY: `ifreq` is a plain C struct for which all zeros is a valid value.
    let mut request: libc::ifreq = unsafe { zeroed() };
    request.ifr_name[0] = b'l' as libc::c_char;
    request.ifr_name[1] = b'o' as libc::c_char;
    request.ifr_ifru.ifru_flags = libc::IFF_UP as libc::c_short;
    let socket = UdpSocket::bind("0.0.0.0:0")?;
    // SAFETY: the socket is open, and `SIOCSIFFLAGS` expects a pointer to an `ifreq`.
    check(unsafe { libc::ioctl(socket.as_raw_fd(), libc::SIOCSIFFLAGS, &request) })
}

/// Proxies connections from `listener` to `inside`, connecting from this thread's network namespace.
fn forward_port(listener: TcpListener, inside: SocketAddr) {
    for outer in listener.incoming().map_while(Result::ok) {
        let Ok(inner) = TcpStream::connect(inside) else { continue };
        for (mut from, mut to) in [
            (outer.try_clone().expect("clone the socket"), inner.try_clone().expect("clone the socket")),
            (inner, outer),
        ] {
            std::thread::spawn(move || {
                // Either side may close the connection at any time.
                let _ = io::copy(&mut from, &mut to);
                let _ = to.shutdown(std::net::Shutdown::Write);
            });
        }
    }
}

#[test]
#[ignore = "make test-all"]
fn cli_works_through_a_mapped_port() {
    if let Err(error) = std::thread::spawn(enter_network_namespace).join().unwrap() {
        return catstore_harness::skip(&format!("cannot create a network namespace: {error}"));
    }
    let mapped = ["master", "worker"].map(|_| TcpListener::bind("127.0.0.1:0").expect("bind a port"));
    let ports = [0, 1].map(|index: usize| mapped[index].local_addr().expect("local address").port());
    let (sender, started) = channel();
    std::thread::spawn(move || {
        enter_network_namespace().unwrap();
        let env = TestEnv::new();
        // Nothing listens on this address outside the namespace.
        let host = "127.9.9.9";
        let master = env.start("master", &["--host", host]);
        let seed = format!("{host}:{}", master.port);
        let start =
            |args: &[&str]| env.start("worker", &[&["--host", host, "--master", &seed], args].concat());
        let workers = vec![start(&[]), start(&["--clone", "0"])];
        let inside = [master.port, workers[1].port].map(|port| SocketAddr::from(([127, 9, 9, 9], port)));
        sender.send((env, master, workers)).expect("the test is waiting");
        let [first, second] = mapped;
        std::thread::spawn(move || forward_port(second, inside[1]));
        forward_port(first, inside[0]);
    });
    let (env, _master, _workers): (TestEnv, Node, Vec<Node>) = started.recv().expect("the nodes start");

    for port in ports {
        let run = |args: &[&str]| -> CmdOutput {
            let mut command = env.command(binary());
            command.args(args).env("CATSTORE_MASTER", port.to_string());
            run_command(command, &[])
        };
        run(&["put", "A", "happy"]).assert_exit(0);
        assert_eq!(run(&["get", "A"]).assert_exit(0).text(), "happy");
        let status = || run(&["status", "--json"]).assert_exit(0).json();
        wait_until("all nodes are up", || {
            let status = status();
            assert_eq!(status["masters"][0]["state"], "open", "{status}");
            let workers = status["workers"].as_array()?;
            assert!(workers.iter().all(|worker| worker["alive"] == true), "{status}");
            (workers.len() == 2).then_some(())
        });
        run(&["verify"]).assert_exit(0);
        run(&["close", "0"]).assert_exit(0);
        wait_until("worker 0 is closed", || {
            (status()["workers"][0]["report"]["state"] == "closed").then_some(())
        });
        run(&["open", "0"]).assert_exit(0);
        run(&["rebalance", "--dry-run"]).assert_exit(0);
    }
    let mut command = env.command(binary());
    command.args(["close", "--master", &ports[0].to_string()]);
    run_command(command, &[]).assert_exit(0);
    let mut command = env.command(binary());
    command.args(["open", "--master", &ports[0].to_string()]);
    run_command(command, &[]).assert_exit(0);
}
