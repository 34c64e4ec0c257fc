//! "In containers, `catstore status` says that everything is down." Behind a mapped port a node has another address for whoever asks it
//! than in its cluster, and the other nodes cannot be reached. Commands work through the node that was named.

use crate::common::{BINARY, CmdOutput, Node, TestEnv, run_command, wait_until};
use std::io;
use std::mem::zeroed;
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::fd::AsRawFd;
use std::sync::mpsc::channel;

/// Gives this thread, and what it starts, a network of its own that has nothing but loopback.
fn leave_the_network() -> io::Result<()> {
    let done = |result: i32| if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) };
    // SAFETY: it takes flags and no memory.
    done(unsafe { libc::unshare(libc::CLONE_NEWNET) })?;
    // SAFETY: the request is plain data, and zeros are valid for it.
    let mut request: libc::ifreq = unsafe { zeroed() };
    request.ifr_name[0] = b'l' as libc::c_char;
    request.ifr_name[1] = b'o' as libc::c_char;
    request.ifr_ifru.ifru_flags = libc::IFF_UP as libc::c_short;
    let socket = UdpSocket::bind("0.0.0.0:0")?;
    // SAFETY: the socket is open, and the request is of the kind that this call reads.
    done(unsafe { libc::ioctl(socket.as_raw_fd(), libc::SIOCSIFFLAGS, &request) })
}

/// Carries bytes both ways between whoever connects to `listener` and `inside`, from the network of this thread.
fn map(listener: TcpListener, inside: SocketAddr) {
    for outer in listener.incoming().map_while(Result::ok) {
        let Ok(inner) = TcpStream::connect(inside) else { continue };
        for (mut from, mut to) in
            [(outer.try_clone().expect("a socket"), inner.try_clone().expect("a socket")), (inner, outer)]
        {
            std::thread::spawn(move || {
                // Connections end as they like.
                let _ = io::copy(&mut from, &mut to);
                let _ = to.shutdown(std::net::Shutdown::Write);
            });
        }
    }
}

#[test]
fn commands_work_through_the_node_that_was_named() {
    let mapped =
        ["the master's port", "a worker's port"].map(|_| TcpListener::bind("127.0.0.1:0").expect("a port"));
    let ports = [0, 1].map(|at: usize| mapped[at].local_addr().expect("its number").port());
    let (sender, started) = channel();
    std::thread::spawn(move || {
        if let Err(error) = leave_the_network() {
            return println!("skipped: this system gives no network to a thread: {error}");
        }
        let home = TestEnv::new();
        // Outside nobody has this address.
        let host = "127.9.9.9";
        let master = home.start("master", &["--host", host]);
        let seed = format!("{host}:{}", master.port);
        let start =
            |words: &[&str]| home.start("worker", &[&["--host", host, "--master", &seed], words].concat());
        let workers = vec![start(&[]), start(&["--clone", "0"])];
        let inside = [master.port, workers[1].port].map(|port| SocketAddr::from(([127, 9, 9, 9], port)));
        sender.send((home, master, workers)).expect("the test");
        let [first, second] = mapped;
        std::thread::spawn(move || map(second, inside[1]));
        map(first, inside[0]);
    });
    let Ok((home, _master, _workers)) = started.recv() as Result<(TestEnv, Node, Vec<Node>), _> else {
        return;
    };

    for port in ports {
        let run = |words: &[&str]| -> CmdOutput {
            let mut command = home.command(BINARY);
            command.args(words).env("CATSTORE_MASTER", port.to_string());
            run_command(command, &[])
        };
        run(&["put", "A", "happy"]).assert_exit(0);
        assert_eq!(run(&["get", "A"]).assert_exit(0).text(), "happy");
        let status = || run(&["status", "--json"]).assert_exit(0).json();
        wait_until("all are up", || {
            let status = status();
            assert_eq!(status["masters"][0]["state"], "open", "{status}");
            let workers = status["workers"].as_array()?;
            assert!(workers.iter().all(|worker| worker["alive"] == true), "{status}");
            (workers.len() == 2).then_some(())
        });
        run(&["verify"]).assert_exit(0);
        run(&["close", "0"]).assert_exit(0);
        wait_until("it is closed", || (status()["workers"][0]["facts"]["state"] == "closed").then_some(()));
        run(&["open", "0"]).assert_exit(0);
        run(&["rebalance", "--dry-run"]).assert_exit(0);
    }
    let mut command = home.command(BINARY);
    command.args(["close", "--master", &ports[0].to_string()]);
    run_command(command, &[]).assert_exit(0);
    let mut command = home.command(BINARY);
    command.args(["open", "--master", &ports[0].to_string()]);
    run_command(command, &[]).assert_exit(0);
}
