//! `/logs/`: the files of the machine's log directory, in the format of Go's `http.FileServer`
//! (`logServer` in pkg/kubelet/kubelet.go).
//!
//! Unlike in Kubernetes, no link is followed out of the directory. A pod that has it as a volume
//! could otherwise read any file of the node.

use super::{Body, HandlerResult, HttpError, full, http_error, query::percent_decode};
use bytes::Bytes;
use futures::stream;
use http::{HeaderMap, HeaderValue, Response, StatusCode, header};
use http_body_util::StreamBody;
use hyper::body::Frame;
use luthier_containers::logs::LogReader;
use nix::{
    dir::{Dir, Type},
    fcntl::{OFlag, openat},
    sys::stat::Mode,
};
use std::{
    ffi::OsString,
    fs::File,
    io,
    ops::Range,
    os::unix::{ffi::OsStringExt, fs::FileExt},
    path::{Path, PathBuf},
    sync::Arc,
};

const CHUNK_BYTES: u64 = 64 << 10;
const MAX_LISTED_ENTRIES: usize = 65_536;

enum Found {
    /// A regular file and its length.
    File(File, u64),
    /// The sorted names in a directory. Those of directories end with a slash.
    Directory(Vec<Vec<u8>>),
}

/// Serves the file or directory that `url_path` names below `root`. A node without `root` has an
/// empty directory.
pub(super) async fn handle(
    threads: &LogReader,
    root: Option<&Path>,
    url_path: &str,
    headers: &HeaderMap,
) -> HandlerResult {
    let relative = url_path
        .strip_prefix("/logs")
        .unwrap_or(url_path)
        .trim_matches('/');
    let relative = PathBuf::from(OsString::from_vec(percent_decode(relative)));
    let found = match root.map(Path::to_owned) {
        Some(root) => threads.run(move || find(&root, &relative)).await.flatten(),
        None if relative.as_os_str().is_empty() => Ok(Found::Directory(Vec::new())),
        None => Err(io::ErrorKind::NotFound.into()),
    };

    match found.map_err(rejection)? {
        Found::File(file, length) => send_file(threads, file, length, headers),
        Found::Directory(names) if url_path.ends_with('/') => Ok(listing(&names)),
        // The links of a listing are relative to the slash.
        Found::Directory(_) => {
            let name = url_path.rsplit('/').next().unwrap_or_default();
            let mut response = full("text/plain", "");
            *response.status_mut() = StatusCode::MOVED_PERMANENTLY;
            set_header(&mut response, header::LOCATION, &format!("./{name}/"));
            Ok(response)
        }
    }
}

fn rejection(error: io::Error) -> HttpError {
    use io::ErrorKind::{InvalidFilename, InvalidInput, NotADirectory, NotFound, PermissionDenied};
    match error.kind() {
        NotFound | NotADirectory | InvalidInput | InvalidFilename => {
            http_error(StatusCode::NOT_FOUND, "404 page not found")
        }
        PermissionDenied => http_error(StatusCode::FORBIDDEN, "403 Forbidden"),
        _ => http_error(
            StatusCode::INTERNAL_SERVER_ERROR,
            format!("cannot read the log: {error}"),
        ),
    }
}

/// Opens a path below `root`. Whatever lies outside it, or is a special file, is not found.
fn find(root: &Path, relative: &Path) -> io::Result<Found> {
    let root = root.canonicalize()?;
    let target = root.join(relative).canonicalize()?;
    let inside = target
        .strip_prefix(&root)
        .or(Err(io::ErrorKind::NotFound))?;
    let kind = target.symlink_metadata()?;
    if !kind.is_file() && !kind.is_dir() {
        return Err(io::ErrorKind::NotFound.into());
    }

    // The path had no links just now. Opening it name by name fails if it has got one since.
    let flags = OFlag::O_NOFOLLOW | OFlag::O_NONBLOCK | OFlag::O_NOCTTY | OFlag::O_CLOEXEC;
    let mut file = File::open(&root)?;
    for name in inside {
        file = openat(&file, name, flags, Mode::empty())?.into();
    }
    let metadata = file.metadata()?;
    if metadata.is_file() {
        return Ok(Found::File(file, metadata.len()));
    }

    let mut names = Vec::new();
    for entry in Dir::from_fd(file.into())?.iter().take(MAX_LISTED_ENTRIES) {
        let entry = entry?;
        match entry.file_name().to_bytes() {
            b"." | b".." => {}
            name if entry.file_type() == Some(Type::Directory) => names.push([name, b"/"].concat()),
            name => names.push(name.to_vec()),
        }
    }
    names.sort();
    Ok(Found::Directory(names))
}

fn listing(names: &[Vec<u8>]) -> Response<Body> {
    let mut page = String::from("<!doctype html>\n<pre>\n");
    for name in names {
        let link = String::from_iter(name.iter().map(|byte| {
            if byte.is_ascii_alphanumeric() || b"-_.~/".contains(byte) {
                char::from(*byte).to_string()
            } else {
                format!("%{byte:02X}")
            }
        }));
        let text = String::from_utf8_lossy(name)
            .replace('&', "&amp;")
            .replace('<', "&lt;");
        page += &format!("<a href=\"{link}\">{text}</a>\n");
    }
    full("text/html; charset=utf-8", page + "</pre>\n")
}

fn send_file(threads: &LogReader, file: File, length: u64, headers: &HeaderMap) -> HandlerResult {
    let range = headers
        .get(header::RANGE)
        .and_then(|value| requested_range(value.to_str().ok()?, length));
    if range.as_ref().is_some_and(Range::is_empty) {
        let why = format!("the range is outside the file's {length} bytes");
        return Err(http_error(StatusCode::RANGE_NOT_SATISFIABLE, why));
    }

    let file = Arc::new(file);
    let threads = threads.clone();
    let chunks = stream::try_unfold(range.clone().unwrap_or(0..length), move |left| {
        next_chunk(threads.clone(), file.clone(), left)
    });
    let mut response = Response::new(Body::new(StreamBody::new(chunks)));
    // A browser must not run what a pod has written.
    set_header(
        &mut response,
        header::CONTENT_TYPE,
        "text/plain; charset=utf-8",
    );
    set_header(&mut response, header::X_CONTENT_TYPE_OPTIONS, "nosniff");
    set_header(&mut response, header::ACCEPT_RANGES, "bytes");
    if let Some(Range { start, end }) = range {
        *response.status_mut() = StatusCode::PARTIAL_CONTENT;
        set_header(
            &mut response,
            header::CONTENT_RANGE,
            &format!("bytes {start}-{}/{length}", end - 1),
        );
    }
    Ok(response)
}

/// Reads the start of the range `left`, and returns it with the rest of the range.
async fn next_chunk(
    threads: LogReader,
    file: Arc<File>,
    left: Range<u64>,
) -> io::Result<Option<(Frame<Bytes>, Range<u64>)>> {
    let read = move || -> io::Result<_> {
        let mut chunk = vec![0; (left.end - left.start).min(CHUNK_BYTES) as usize];
        let count = file.read_at(&mut chunk, left.start)?;
        chunk.truncate(count);
        Ok((count > 0).then(|| {
            (
                Frame::data(chunk.into()),
                left.start + count as u64..left.end,
            )
        }))
    };
    threads.run(read).await?
}

/// Parses a `Range` header (RFC 9110, section 14.1.2). Any but a single range of bytes is ignored.
fn requested_range(header: &str, length: u64) -> Option<Range<u64>> {
    match header.strip_prefix("bytes=")?.split_once('-')? {
        ("", suffix) => Some(length.saturating_sub(suffix.parse().ok()?)..length),
        (first, "") => Some(first.parse().ok()?..length),
        (first, last) => {
            Some(first.parse().ok()?..last.parse::<u64>().ok()?.saturating_add(1).min(length))
        }
    }
}

fn set_header(response: &mut Response<Body>, name: header::HeaderName, value: &str) {
    if let Ok(value) = HeaderValue::from_str(value) {
        response.headers_mut().insert(name, value);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use http_body_util::BodyExt;
    use luthier_env::Env;
    use std::{fs, os::unix::fs::symlink};

    #[tokio::test]
    async fn files_are_served_only_from_inside_the_directory() {
        let outer = tempfile::tempdir().unwrap();
        let root = outer.path().join("log");
        fs::create_dir_all(root.join("sub")).unwrap();
        fs::write(outer.path().join("outside"), "outside").unwrap();
        fs::write(root.join("sub/a <b"), "0123456789").unwrap();
        symlink(root.join("sub/a <b"), root.join("inner")).unwrap();
        symlink(outer.path(), root.join("outer")).unwrap();
        nix::unistd::mkfifo(&root.join("fifo"), Mode::S_IRWXU).unwrap();

        let threads = LogReader::new(&Env::real());
        for (path, range, code, text) in [
            ("/logs/", "", 200, "<a href=\"sub/\">sub/</a>"),
            ("/logs/sub/", "", 200, "<a href=\"a%20%3Cb\">a &lt;b</a>"),
            ("/logs/sub", "", 301, ""),
            ("/logs/sub/a%20%3Cb", "", 200, "0123456789"),
            ("/logs/inner", "bytes=-3", 206, "789"),
            ("/logs/inner", "bytes=10-", 416, "10 bytes"),
            ("/logs/outer/outside", "", 404, "not found"),
            ("/logs/outer/", "", 404, "not found"),
            ("/logs/%2E%2E/outside", "", 404, "not found"),
            ("/logs/fifo", "", 404, "not found"),
        ] {
            let headers = HeaderMap::from_iter([(header::RANGE, HeaderValue::from_static(range))]);
            let (got, body) = match handle(&threads, Some(&root), path, &headers).await {
                Ok(response) => (
                    response.status(),
                    response.collect().await.unwrap().to_bytes(),
                ),
                Err(HttpError(code, why)) => (code, why.into()),
            };
            let body = String::from_utf8_lossy(&body);
            assert!(got == code && body.contains(text), "{path}: {got} {body}");
        }
    }
}
