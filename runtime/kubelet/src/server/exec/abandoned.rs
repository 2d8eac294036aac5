//! The end of a session whose client has left.
//!
//! The process gets the input that was received, and then its end. In `v4.channel.k8s.io` a client
//! has no other way to end the input. The command of an exec runs on, with or without a terminal.
//! A runtime may kill the command of a dropped session, so the kubelet holds it until the exit.
//!
//! Source: containerd's `internal/cri/server/container_execsync.go` and `internal/cri/io/exec_io.go`.

use super::{Kind, StreamOptions};
use luthier_env::Env;
use luthier_runtime::{Output, Outputs, Session};
use std::time::Duration;

/// The idle timeout of Kubernetes' streaming server.
const EXEC_TIMEOUT: Duration = Duration::from_secs(4 * 3600);
const ATTACH_TIMEOUT: Duration = Duration::from_secs(300);

/// The output of a command that is discarded at full speed.
const UNTHROTTLED_BYTES: usize = 256 << 20;
/// The pause after each further message, so that a forgotten `yes` does not occupy the agent.
const THROTTLE_PAUSE: Duration = Duration::from_millis(50);

/// Returns the time for which a broken connection is kept for a process to read its input.
pub(super) fn delivery_timeout(kind: Kind) -> Duration {
    match kind {
        Kind::Exec => EXEC_TIMEOUT,
        Kind::AttachUntilExit | Kind::AttachUntilEndOfInput => ATTACH_TIMEOUT,
    }
}

/// Takes a session to its end on a task of its own, so that the connection can be closed.
pub(super) fn finish(env: &Env, session: Session, options: StreamOptions) {
    let work = run(env.clone(), session, options);
    env.spawn("abandoned session", work).detach();
}

async fn run(env: Env, session: Session, options: StreamOptions) {
    let Session { input, mut output } = session;
    let end_input = async {
        if options.stdin {
            input.close().await;
            input.flush().await;
        }
    };
    let released = async {
        if options.kind == Kind::Exec {
            end_input.await;
            std::future::pending::<()>().await;
        } else if env.timeout(ATTACH_TIMEOUT, end_input).await.is_err() {
            tracing::debug!("a container has not read the input of a client that has left");
        }
    };
    luthier_env::select! {
        () = released => {}
        () = discard_output(&env, &mut output, options.kind) => {}
    }
}

/// Reads output until the session ends, because a process whose writes block reads no input.
pub(super) async fn discard_output(env: &Env, output: &mut Outputs, kind: Kind) {
    let mut allowance = UNTHROTTLED_BYTES;
    loop {
        match output.next().await {
            None | Some(Output::End(_)) => return,
            Some(Output::Stdout(data) | Output::Stderr(data)) => {
                allowance = allowance.saturating_sub(data.len());
            }
            Some(_) => {}
        }

        // Throttling an attach would slow the container itself.
        if allowance == 0 && kind == Kind::Exec {
            env.sleep(THROTTLE_PAUSE).await;
        }
    }
}
