//! `luthier agent`: a node that joins an existing cluster.

use crate::{
    Context, Outcome,
    args::{Agent, JoinToken, record},
    machine::shutdown_signal,
    node,
    own_parts::OwnParts,
    progress::Progress,
};
use luthier_assembly::{DataDir, Worker};
use luthier_core::MetricSet;
use luthier_env::Env;
use luthier_kube::Monitoring;

pub(crate) async fn run(args: Agent, parts: &OwnParts) -> Outcome {
    let env = Env::real();
    let shutdown = shutdown_signal(&env);
    // First, so that a start without any server creates no directory.
    let servers = servers(&args)?;
    let data = DataDir::open(&args.data.data_dir)?;
    data.reserve_for_worker()?;
    crate::displacement::watch(&env, &data, &shutdown)?;
    if let Some(defaults) = args.node.defaults {
        data.set_defaults(defaults)?;
    }
    if let Some(urls) = &args.server {
        record::save_servers(data.path(), urls);
    }
    if let Some(address) = args.metrics_bind_address {
        let process = || MetricSet::default().with_process().to_string();
        let monitoring = Monitoring::new(&env).with_metrics(process);
        let server = monitoring.listen(address).await;
        (server.context(format!("cannot serve metrics on {address}"))?).detach();
    }
    let progress = Progress::new(&env);
    let builder = Worker::builder(env.clone()).data_dir(&data).join(servers);
    let mut builder = node::configure(builder, &args.node, &data, &progress)?;
    if let Some(token) = token(&args.token)? {
        builder = builder.with_token(token);
    }
    if let Some(name) = &args.node.node_name {
        builder = builder.with_name(name);
    }
    if args.disable_tunnels {
        builder = builder.without_tunnels();
    }
    // Startup waits for the server without a timeout.
    let worker = luthier_env::select! {
        () = shutdown.cancelled() => return Ok(()),
        worker = node::start(builder, &env, &data, parts) => worker?,
    };
    args.node.record.save(data.path());
    progress.done("pods can run here; they keep running when the agent exits");
    drop(progress);
    crate::systemd::notify_ready();
    shutdown.cancelled().await;
    crate::down_request::stop(worker, &data).await;
    Ok(())
}

/// Returns the value of `--server`, or else that of the last start that had one.
fn servers(args: &Agent) -> Outcome<&str> {
    let servers = args.server.as_deref().or(args.node.record.value("server"));
    Ok(servers.ok_or_else(|| {
        format!(
            "no server is recorded in {}: pass --server https://HOST:6443, or the --data-dir of an \
             agent that has joined",
            args.data.data_dir.display()
        )
    })?)
}

/// Parses the join token from `--token` or `--token-file`, if either is set.
pub(crate) fn token(args: &JoinToken) -> Outcome<Option<luthier_pki::JoinToken>> {
    let text = match (&args.token, &args.token_file) {
        (Some(token), _) => token.clone(),
        (None, Some(file)) => crate::text_file::read(file)?,
        (None, None) => return Ok(None),
    };

    // `--token "$(cat FILE)"` keeps a byte order mark, and `echo` on Windows keeps quotes.
    let text = text.trim_matches(|c: char| c.is_whitespace() || "\u{feff}\"'".contains(c));
    let parsed = text.parse().map(Some).map_err(|_| {
        "invalid join token: expected the whole token, which starts with L1., as `luthier token \
         create` prints it for an agent, and `luthier member add` for a server; Luthier has no \
         shared secret"
    });
    match &args.token_file {
        Some(file) => parsed.context(file.display()),
        None => Ok(parsed?),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use luthier_pki as pki;
    use std::fs;

    #[tokio::test]
    async fn token_file_is_read_as_editors_and_shells_save_it() {
        let authority = pki::CertificateAuthority::create(&Env::real(), "ca").unwrap();
        let issued = pki::JoinToken::new(&authority, "abcdef", "0123456789abcdef").unwrap();
        let file = tempfile::NamedTempFile::new().unwrap();
        let args = JoinToken {
            token: None,
            token_file: Some(file.path().into()),
        };

        let marked = format!("\u{feff}{issued}\r\n");
        let utf16 = Vec::from_iter(marked.encode_utf16().flat_map(u16::to_le_bytes));
        for bytes in [utf16, marked.into(), format!("\"{issued}\" \r\n").into()] {
            fs::write(&file, bytes).unwrap();
            assert_eq!(token(&args).unwrap().unwrap(), issued);
        }
    }
}
