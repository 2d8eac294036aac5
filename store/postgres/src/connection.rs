//! One connection to the database's primary. Each of its errors is `Unavailable`.

use crate::{
    options::{Host, Target},
    tls::{Connector, Stream},
};
use luthier_env::{Env, error_chain};
use luthier_store::{Error, ErrorKind, Result};
use std::{future::poll_fn, sync::Arc, task::Poll, time::Duration};
use tokio_postgres::{
    AsyncMessage, Client, Row, Socket,
    config::SslMode,
    error::DbError,
    types::{FromSql, ToSql, Type},
};

const STATEMENT_TIMEOUT: Duration = Duration::from_secs(10);

type Transport = tokio_postgres::Connection<Socket, Stream>;
type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// A parameter of a statement. With its type given, no statement has to be prepared, which a pooler
/// in transaction mode would not keep.
pub(crate) type Parameter<'a> = (&'a (dyn ToSql + Sync), Type);

pub(crate) fn number(value: &i64) -> Parameter<'_> {
    (value, Type::INT8)
}

pub(crate) fn bytes<'a>(value: &'a &[u8]) -> Parameter<'a> {
    (value, Type::BYTEA)
}

/// A connection, which is closed when dropped. Do not use it after an error.
pub(crate) struct Connection {
    env: Env,
    pub(crate) target: Arc<Target>,
    client: Client,
    transport: Transport,
    timeout: Duration,
}

impl Connection {
    /// Connects to the first host that accepts writes.
    pub(crate) async fn open(env: &Env, target: &Arc<Target>) -> Result<Self> {
        let unavailable = |cause| target.error(ErrorKind::Unavailable, "connect to", cause);
        let connector = target.tls.load().map_err(unavailable)?;

        let mut faults = Vec::new();
        for host in &target.hosts {
            let attempt = connect(target, host, &connector);
            let fault = match env.timeout(target.connect_timeout, attempt).await {
                Ok(Ok((client, transport))) => {
                    return Ok(Self {
                        env: env.clone(),
                        target: target.clone(),
                        client,
                        transport,
                        timeout: STATEMENT_TIMEOUT,
                    });
                }
                Ok(Err(fault)) => fault,
                Err(_) => format!("no response within {:?}", target.connect_timeout),
            };
            faults.push(format!("{}, port {}: {fault}", host.name, host.port));
        }
        Err(unavailable(faults.join("; ").into()))
    }

    pub(crate) fn set_timeout(&mut self, timeout: Duration) {
        self.timeout = timeout;
    }

    /// Runs one statement, in which `@` stands for the store's schema.
    pub(crate) async fn query(&mut self, sql: &str, values: &[Parameter<'_>]) -> Result<Vec<Row>> {
        let sql = self.qualify(sql);
        let rows = drive(&mut self.transport, self.client.query_typed(&sql, values));
        let outcome = self.env.timeout(self.timeout, rows).await;
        self.settle(outcome.ok())
    }

    /// Runs statements without parameters, in which `@` stands for the store's schema.
    pub(crate) async fn run(&mut self, sql: &str) -> Result<()> {
        let sql = self.qualify(sql);
        let done = drive(&mut self.transport, self.client.batch_execute(&sql));
        let outcome = self.env.timeout(self.timeout, done).await;
        self.settle(outcome.ok())
    }

    /// Returns a column of a row.
    pub(crate) fn get<'a, T: FromSql<'a>>(&self, row: &'a Row, column: &str) -> Result<T> {
        row.try_get(column).map_err(|e| self.unavailable(e))
    }

    pub(crate) fn unavailable(&self, cause: impl Into<BoxError>) -> Error {
        self.target.error(ErrorKind::Unavailable, "query", cause)
    }

    fn qualify(&self, sql: &str) -> String {
        sql.replace('@', &format!("\"{}\"", self.target.schema))
    }

    fn settle<T>(&self, outcome: Option<Result<T, BoxError>>) -> Result<T> {
        let timed_out = || Err(format!("no response within {:?}", self.timeout).into());
        let result = outcome.unwrap_or_else(timed_out);
        result.map_err(|cause| self.unavailable(cause))
    }
}

/// Tries the TLS modes in turn, and returns the different faults of all.
async fn connect(
    target: &Target,
    host: &Host,
    connector: &Connector,
) -> Result<(Client, Transport), String> {
    let mut config = target.config.clone();
    config.host(&host.name).port(host.port);
    if let Some(address) = host.address {
        config.hostaddr(address);
    }

    // libpq uses no TLS on a Unix socket, whatever the mode.
    let attempts = if host.name.starts_with('/') && host.address.is_none() {
        &[SslMode::Disable]
    } else {
        target.tls.attempts
    };
    let mut faults = Vec::new();
    for mode in attempts {
        match config.ssl_mode(*mode).connect(connector.clone()).await {
            Ok(connected) => return Ok(connected),
            Err(error) => faults.push(error_chain(&error)),
        }
    }
    faults.dedup();
    Err(faults.join("; then "))
}

/// Polls the socket until `request` has its response.
async fn drive<T>(
    transport: &mut Transport,
    request: impl Future<Output = Result<T, tokio_postgres::Error>>,
) -> Result<T, BoxError> {
    let mut request = std::pin::pin!(request);
    poll_fn(|cx| {
        // The first poll of the request hands its messages to the transport.
        if let Poll::Ready(result) = request.as_mut().poll(cx) {
            return Poll::Ready(result.map_err(BoxError::from));
        }
        let end: BoxError = loop {
            match std::task::ready!(transport.poll_message(cx)) {
                Some(Ok(AsyncMessage::Notice(notice))) if is_unreplicated(&notice) => {
                    return Poll::Ready(Err(notice.into()));
                }
                Some(Ok(_)) => {}
                Some(Err(error)) => break error.into(),
                None => break "the connection was closed".into(),
            }
        };

        // The server may have sent its reason before it closed the connection.
        match request.as_mut().poll(cx) {
            Poll::Ready(Err(error)) => Poll::Ready(Err(error.into())),
            _ => Poll::Ready(Err(end)),
        }
    })
    .await
}

/// A commit whose wait for the standby was cancelled succeeds, with only this warning.
fn is_unreplicated(notice: &DbError) -> bool {
    notice.routine() == Some("SyncRepWaitForLSN")
}
