//! Runs the compiler in child processes, with limits on time, memory and stack.
//!
//! A child compiles one script after another, and is replaced only if it fails. A new one is started only if none is
//! idle, so there are never more children than threads that may call [`compile`] at once.
//!
//! The child's standard output is a socket that carries *frames*: a 32-bit length, followed by that many bytes. A
//! request is source text. A response is bytecode, a syntax error or a limit, followed by a byte that says which.

use super::{
    CPU_TIME, CompileError, Compiled, MAX_BYTECODE_BYTES, Rejection, STACK_BYTES, Unfinished, compile_here,
};
use crate::clock::Instant;
use crate::system;
use parking_lot::Mutex;
use rustix::process::Resource;
use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::{AsFd as _, OwnedFd, RawFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::process::{self, Child, Command, Stdio};
use std::time::Duration;
use std::{env, fs, panic, thread};

/// The argument with which a node starts its own executable. The program must respond by calling [`run_compiler`].
pub const COMPILER_SUBCOMMAND: &str = "script-compiler";

/// The limit on a child's writable memory, including its stack. The address space is not limited, because
/// allocators reserve much more of it than they use. Under `scripts/fuzz`, AddressSanitizer maps terabytes as writable.
const MEMORY_BYTES: u64 = if cfg!(feature = "internals") && option_env!("CATSTORE_SANITIZED").is_some() {
    1 << 60
} else {
    96 << 20
};
const MAX_FRAME_BYTES: usize = MAX_BYTECODE_BYTES + 1;
/// The last byte of a response.
const BYTECODE: u8 = 0;
const SYNTAX_ERROR: u8 = 1;
const LIMIT: u8 = 2;

static IDLE: Mutex<Vec<Process>> = Mutex::new(Vec::new());

/// Compiles `source` in a child, which is killed if it takes longer than `timeout`.
pub(super) fn compile(source: &[u8], timeout: Duration) -> Compiled {
    let deadline = Instant::now() + timeout;
    let idle = IDLE.lock().pop();
    match idle.map(|process| process.compile(source, deadline)) {
        // The child may have died while it was idle, or earlier scripts may have used up its memory.
        None | Some(Err(CompileError::Unfinished(Unfinished::Crashed | Unfinished::Unavailable))) => {}
        Some(compiled) => return compiled,
    }
    let process = Process::start().map_err(|error| {
        log::warn!("cannot start the script compiler: {error}");
        CompileError::Unfinished(Unfinished::Unavailable)
    })?;
    process.compile(source, deadline)
}

/// A child, which is killed on drop.
struct Process {
    child: Child,
    socket: UnixStream,
}

impl Process {
    fn start() -> io::Result<Process> {
        let (socket, child_socket) = UnixStream::pair()?;
        let child = Command::new(system::own_executable())
            .arg0("catstore")
            .arg(COMPILER_SUBCOMMAND)
            // The node's environment may contain a token.
            .env_clear()
            .envs(env::var_os("LD_LIBRARY_PATH").map(|path| ("LD_LIBRARY_PATH", path)))
            // Ctrl-C is meant for the node, which needs its compilers until it has finished its requests.
            .process_group(0)
            .stdin(Stdio::piped())
            .stdout(OwnedFd::from(child_socket))
            .stderr(Stdio::null())
            .spawn()?;
        Ok(Process { child, socket })
    }

    /// Sends one request. The child becomes idle if it responds, and is ended otherwise.
    fn compile(self, source: &[u8], deadline: Instant) -> Compiled {
        let mut socket = TimedSocket { socket: &self.socket, deadline };
        let mut response = match write_frame(&mut socket, source).and_then(|()| read_frame(&mut socket)) {
            Ok(response) => response,
            Err(error) => return Err(CompileError::Unfinished(self.diagnose(&error))),
        };
        IDLE.lock().push(self);
        let rejection = match response.pop() {
            Some(BYTECODE) => return Ok(response.into()),
            Some(LIMIT) => Rejection::Limit(String::from_utf8_lossy(&response).into_owned()),
            _ => Rejection::Syntax(String::from_utf8_lossy(&response).into_owned()),
        };
        Err(CompileError::Rejected(rejection))
    }

    /// Ends the child after `error` has interrupted a request, and determines the cause.
    fn diagnose(mut self, error: &io::Error) -> Unfinished {
        if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) {
            return Unfinished::Unavailable;
        }
        // This does not change the status of a child that is already exiting.
        let _ = self.child.kill();
        match self.child.wait().map(|status| (status.signal(), status)) {
            Ok((Some(libc::SIGSEGV | libc::SIGABRT | libc::SIGBUS | libc::SIGILL | libc::SIGTRAP), _)) => {
                return Unfinished::Crashed;
            }
            Ok((Some(libc::SIGPROF), _)) => return Unfinished::Timeout,
            Ok((_, status)) => log::warn!("the script compiler ended unexpectedly ({status})"),
            Err(_) => log::warn!("the script compiler ended unexpectedly ({error})"),
        }
        Unfinished::Unavailable
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// A socket whose operations fail after a deadline.
struct TimedSocket<'a> {
    socket: &'a UnixStream,
    deadline: Instant,
}

impl TimedSocket<'_> {
    /// A timeout cannot be zero. The minimum also lets a thread that was descheduled read a finished response.
    fn timeout(&self) -> Option<Duration> {
        Some(self.deadline.remaining().max(Duration::from_micros(1)))
    }
}

impl Read for TimedSocket<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.socket.set_read_timeout(self.timeout())?;
        self.socket.read(buffer)
    }
}

impl Write for TimedSocket<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.socket.set_write_timeout(self.timeout())?;
        self.socket.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn write_frame(socket: &mut impl Write, body: &[u8]) -> io::Result<()> {
    socket.write_all(&[&(body.len() as u32).to_le_bytes(), body].concat())
}

fn read_frame(socket: &mut impl Read) -> io::Result<Vec<u8>> {
    let mut length = [0; 4];
    socket.read_exact(&mut length)?;
    let length = u32::from_le_bytes(length) as usize;
    if length > MAX_FRAME_BYTES {
        return Err(ErrorKind::InvalidData.into());
    }
    let mut body = vec![0; length];
    socket.read_exact(&mut body)?;
    Ok(body)
}

/// The main function of a child. It returns when the node is gone, and the process must then exit. Call it before
/// opening any file or starting any thread.
///
/// # Errors
///
/// Fails if the limits cannot be applied.
pub fn run_compiler() -> io::Result<()> {
    close_inherited_files()?;
    let socket = UnixStream::from(io::stdout().as_fd().try_clone_to_owned()?);
    system::confine_helper(COMPILER_SUBCOMMAND, MEMORY_BYTES)?;
    // Unlike 0, a core size of 1 also disables core dumps that are piped to a program.
    system::lower_limit(Resource::Core, 1)?;
    system::lower_limit(Resource::Nofile, 0)?;
    thread::Builder::new().stack_size(STACK_BYTES).spawn(move || {
        match panic::catch_unwind(|| serve(&socket)) {
            Ok(_) => process::exit(0),
            Err(_) => process::abort(),
        }
    })?;
    // The node never writes to this pipe, and the kernel closes it however the node ends. `PR_SET_PDEATHSIG` would
    // fire as soon as the thread that started the child exits.
    io::copy(&mut io::stdin(), &mut io::sink()).map(drop)
}

fn serve(mut socket: &UnixStream) -> io::Result<()> {
    loop {
        let source = read_frame(&mut socket)?;
        limit_cpu_time(CPU_TIME)?;
        let (mut response, kind) = match compile_here(&source) {
            Ok(bytecode) => (bytecode, BYTECODE),
            Err(Rejection::Syntax(message)) => (message.into_bytes(), SYNTAX_ERROR),
            Err(Rejection::Limit(message)) => (message.into_bytes(), LIMIT),
        };
        limit_cpu_time(Duration::ZERO)?;
        response.push(kind);
        write_frame(&mut socket, &response)?;
    }
}

/// Makes `SIGPROF` end this process once it has used `time` from now on. Zero removes the limit.
fn limit_cpu_time(time: Duration) -> io::Result<()> {
    let timeval =
        |time: Duration| libc::timeval { tv_sec: time.as_secs() as _, tv_usec: time.subsec_micros() as _ };
    let timer = libc::itimerval { it_interval: timeval(Duration::ZERO), it_value: timeval(time) };
    // SAFETY: `timer` is valid for the call, and the previous value is not asked for.
    match unsafe { libc::setitimer(libc::ITIMER_PROF, &timer, std::ptr::null_mut()) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// LevelDB creates its files without `O_CLOEXEC`. If a child kept them open, deleting them would free no space.
fn close_inherited_files() -> io::Result<()> {
    let names = fs::read_dir(system::DESCRIPTOR_DIR)?.map(|entry| entry.map(|entry| entry.file_name()));
    let names = names.collect::<io::Result<Vec<_>>>()?;
    let descriptors = names.iter().filter_map(|name| name.to_str()?.parse::<RawFd>().ok());
    for descriptor in descriptors.filter(|descriptor| *descriptor > libc::STDERR_FILENO) {
        // SAFETY: The process has one thread and has opened no file, so no value owns this descriptor. The one that
        // was used to read the directory is closed already, and closing it again only fails.
        unsafe { libc::close(descriptor) };
    }
    Ok(())
}
