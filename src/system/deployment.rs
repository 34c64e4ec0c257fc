//! How this process was deployed. That decides which advice an operator can follow, and whether an exit is final.

/// The image sets this variable to `container`, and the chart sets it to `kubernetes`. Nothing is guessed, because a
/// development machine may be a container too.
const VARIABLE: &str = "CATSTORE_DEPLOYMENT";

/// What runs this process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Deployment {
    /// An operator or a service manager.
    Machine,
    /// A container engine, such as Docker.
    Container,
    /// The Helm chart.
    Kubernetes,
}

impl Deployment {
    /// Reads the environment.
    pub fn current() -> Deployment {
        match std::env::var(VARIABLE).as_deref() {
            Ok("container") => Deployment::Container,
            Ok("kubernetes") => Deployment::Kubernetes,
            _ => Deployment::Machine,
        }
    }

    /// Returns whether a process that exits successfully is usually started again at once.
    pub fn restarts_always(self) -> bool {
        self != Deployment::Machine
    }

    /// Says how to restart the server on `host`.
    pub fn restart_advice(self, host: &str) -> String {
        match self {
            Deployment::Machine => format!(
                "on {host}, `sudo systemctl start catstore` or its original command (if it is running, see its log)"
            ),
            Deployment::Container => {
                format!(
                    "`docker compose up --detach {host}`, or start its container (if it is running, see its log)"
                )
            }
            Deployment::Kubernetes => {
                let pod = pod_of(host);
                format!(
                    "Kubernetes does so; see `kubectl describe pod {pod}`. If the pod was removed on \
                     purpose, run `catstore drain {pod}`"
                )
            }
        }
    }

    /// Says how to restart the server on `host` without the data in the directory `data`, which is quoted for a shell.
    pub fn wipe_advice(self, host: &str, data: &str) -> String {
        match self {
            Deployment::Machine => {
                format!("stop it, run `find {data} -mindepth 1 -delete` there, and start it again")
            }
            Deployment::Container => "remove its container and its volume, and start it again".to_owned(),
            Deployment::Kubernetes => {
                let pod = pod_of(host);
                format!("`kubectl delete pvc/data-{pod} pod/{pod}`")
            }
        }
    }

    /// Says how to start a continuous backup.
    pub fn backup_advice(self) -> &'static str {
        match self {
            Deployment::Machine => "start one with `catstore backup --follow REPOSITORY`",
            Deployment::Container => "run `backup --follow REPOSITORY` in another container",
            Deployment::Kubernetes => "set backup.volumeSize or backup.repository in the chart's values",
        }
    }
}

/// Returns the name of the pod with this host name.
fn pod_of(host: &str) -> &str {
    host.split_once('.').map_or(host, |(pod, _)| pod)
}
