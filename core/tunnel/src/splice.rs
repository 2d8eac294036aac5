//! The relay by which API servers and kubelets join a client's connection to that of a backend.

use luthier_env::Env;
use std::{
    future::pending,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    time::Duration,
};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

/// The time that a backend gets to read the rest from a client whose connection has failed.
pub const DELIVERY_TIMEOUT: Duration = Duration::from_secs(60);
/// The same for the command of an exec: the idle timeout of Kubernetes' streaming server.
pub const EXEC_DELIVERY_TIMEOUT: Duration = Duration::from_secs(4 * 3600);

/// After the backend's end, a client that sends nothing in one such period is disconnected.
const LINGER_PERIOD: Duration = Duration::from_secs(300);
/// The output for a client that has left, after which its backend is disconnected.
const MAX_DISCARDED_BYTES: u64 = 256 << 20;
const BUFFER_BYTES: usize = 16 << 10;

/// The reason why a copy has ended.
#[derive(Debug, PartialEq, Eq)]
enum End {
    Closed,
    ReadFailed,
    WriteFailed,
}

/// Copies both directions, with half-closes, until the client has left.
///
/// The client's socket outlives the backend's. A slow client may have megabytes left to read, and
/// the kernel would discard them if one of its pings arrived at a closed socket. Likewise the
/// backend's socket outlives the client's, so that its output does not cost it the end of an upload.
/// Once the client has failed, `delivery_timeout` returns the time that it gets to read the rest.
pub async fn splice(
    env: &Env,
    client: impl AsyncRead + AsyncWrite,
    backend: impl AsyncRead + AsyncWrite,
    delivery_timeout: impl FnOnce() -> Duration,
) {
    let (mut from_client, mut to_client) = tokio::io::split(client);
    let (mut from_backend, mut to_backend) = tokio::io::split(backend);
    let is_active = AtomicBool::new(false);
    let note_activity = || is_active.store(true, Relaxed);
    let backend_ended = luthier_env::Cancel::new();
    let client_failed = luthier_env::Cancel::new();

    let up = async {
        let mut end = copy(&mut from_client, &mut to_backend, note_activity).await;
        if end == End::WriteFailed {
            end = copy(&mut from_client, &mut tokio::io::sink(), note_activity).await;
        }
        if end == End::ReadFailed {
            client_failed.cancel();
        }
        let _ = to_backend.shutdown().await;
        backend_ended.cancelled().await;
    };
    let down = async {
        if copy(&mut from_backend, &mut to_client, || ()).await == End::WriteFailed {
            client_failed.cancel();
            let mut rest = (&mut from_backend).take(MAX_DISCARDED_BYTES);
            copy(&mut rest, &mut tokio::io::sink(), || ()).await;
            return;
        }
        let _ = to_client.shutdown().await;
        backend_ended.cancel();
        pending::<()>().await;
    };
    let silence = async {
        backend_ended.cancelled().await;
        loop {
            is_active.store(false, Relaxed);
            env.sleep(LINGER_PERIOD).await;
            if !is_active.load(Relaxed) {
                return;
            }
        }
    };
    let undelivered = async {
        client_failed.cancelled().await;
        env.sleep(delivery_timeout()).await;
    };
    luthier_env::select! {
        () = undelivered => {}
        () = down => {}
        () = up => {}
        () = silence => {}
    }
}

async fn copy(
    from: &mut (impl AsyncRead + Unpin),
    to: &mut (impl AsyncWrite + Unpin),
    on_read: impl Fn(),
) -> End {
    let mut buffer = vec![0; BUFFER_BYTES];
    loop {
        let count = match from.read(&mut buffer).await {
            Ok(0) => return End::Closed,
            Ok(count) => count,
            Err(_) => return End::ReadFailed,
        };
        on_read();
        if to.write_all(&buffer[..count]).await.is_err() || to.flush().await.is_err() {
            return End::WriteFailed;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::duplex;

    const TIMEOUT: Duration = Duration::from_secs(3600);

    #[tokio::test(start_paused = true)]
    async fn backend_that_writes_without_end_to_a_departed_client_is_dropped() {
        let env = Env::simulated(1);
        let (client, near) = duplex(10);
        let (far, mut backend) = duplex(1 << 20);
        drop(client);

        let chunk = vec![0; 1 << 20];
        let write = async {
            let mut written = 0;
            while backend.write_all(&chunk).await.is_ok() {
                written += chunk.len() as u64;
                assert!(written < 2 * MAX_DISCARDED_BYTES);
            }
        };
        futures::join!(splice(&env, near, far, || TIMEOUT), write);
    }

    #[tokio::test(start_paused = true)]
    async fn client_that_pings_a_closed_backend_gets_all_output_and_is_dropped_once_silent() {
        let env = Env::simulated(1);
        let (mut client, near) = duplex(10);
        let (far, mut backend) = duplex(100);
        backend.write_all(&[7; 100]).await.unwrap();
        drop(backend);

        let read_slowly = async {
            for _ in 0..10 {
                env.sleep(LINGER_PERIOD / 2).await;
                client.write_all(b"ping").await.unwrap();
                client.read_exact(&mut [0; 10]).await.unwrap();
            }
            assert_eq!(client.read(&mut [0]).await.unwrap(), 0);
            env.now()
        };
        let ((), last_ping) = futures::join!(splice(&env, near, far, || TIMEOUT), read_slowly);
        assert!((LINGER_PERIOD..=2 * LINGER_PERIOD).contains(&(env.now() - last_ping)));
    }

    #[tokio::test(start_paused = true)]
    async fn half_closed_client_gets_a_late_response() {
        let env = Env::simulated(1);
        let (mut client, near) = duplex(10);
        let (far, mut backend) = duplex(10);
        client.shutdown().await.unwrap();

        let respond = async {
            assert_eq!(backend.read(&mut [0]).await.unwrap(), 0);
            env.sleep(3 * LINGER_PERIOD).await;
            backend.write_all(b"late").await.unwrap();
            backend.shutdown().await.unwrap();
        };
        futures::join!(splice(&env, near, far, || TIMEOUT), respond);
        let mut response = String::new();
        client.read_to_string(&mut response).await.unwrap();
        assert_eq!(response, "late");
    }

    #[tokio::test(start_paused = true)]
    async fn backend_that_writes_to_a_departed_client_gets_all_input_and_is_dropped_in_time() {
        let env = Env::simulated(1);
        let (mut client, near) = duplex(100);
        let (far, mut backend) = duplex(10);
        client.write_all(&[7; 100]).await.unwrap();
        drop(client);

        let begun = env.now();
        let mut input = Vec::new();
        let write_then_read = async {
            backend.write_all(&[0; 100]).await.unwrap();
            env.sleep(TIMEOUT / 2).await;
            backend.read_to_end(&mut input).await.unwrap();
        };
        futures::join!(splice(&env, near, far, || TIMEOUT), write_then_read);
        assert_eq!(input, [7; 100]);
        assert!(env.now() - begun < 2 * TIMEOUT);
    }
}
