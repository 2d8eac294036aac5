//! A client for the pods of one namespace. It speaks plain HTTP to a `kubectl proxy`.

use luthier_lab::Outcome;
use serde_json::Value;
use std::{
    collections::BTreeMap,
    io::{BufRead, BufReader, Read, Write},
    net::{Ipv4Addr, TcpStream},
    sync::{Arc, Mutex, PoisonError},
    thread,
};

pub(super) struct Api {
    port: u16,
    namespace: &'static str,
    /// Every version of each pod that the watch has shown, by name.
    versions: Arc<Mutex<BTreeMap<String, Vec<Arc<Value>>>>>,
}

impl Api {
    pub(super) fn new(port: u16, namespace: &'static str) -> Self {
        Self {
            port,
            namespace,
            versions: Arc::default(),
        }
    }

    /// Returns the path of something in the namespace, such as `pods/a/resize`.
    pub(super) fn path(&self, rest: &str) -> String {
        format!("/api/v1/namespaces/{}/{rest}", self.namespace)
    }

    /// Sends a request, and fails unless it succeeds. A `PATCH` is a strategic merge patch.
    pub(super) fn send(&self, method: &str, path: &str, body: &Value) -> Outcome {
        self.open(method, path, body)?
            .read_to_end(&mut Vec::new())?;
        Ok(())
    }

    /// Records the pods' versions from now on.
    pub(super) fn watch(&self) -> Outcome {
        // Without a version, kube-apiserver waits for an idle cache to reach etcd's revision.
        let path = self.path("pods?watch=true&resourceVersion=0&timeoutSeconds=86400");
        let lines = self.open("GET", &path, &Value::Null)?.lines();
        let versions = self.versions.clone();
        thread::Builder::new().spawn(move || {
            for line in lines.map_while(Result::ok) {
                let mut event: Value = serde_json::from_str(&line).unwrap_or_default();
                let Some(name) = event["object"]["metadata"]["name"].as_str() else {
                    return eprintln!("the watch of {path} has failed: {line}");
                };
                let mut versions = versions.lock().unwrap_or_else(PoisonError::into_inner);
                let of_pod = versions.entry(name.to_owned()).or_default();

                // A version in which only these differ would be compared for nothing.
                let mut pod = event["object"].take();
                for field in ["managedFields", "annotations", "resourceVersion"] {
                    pod["metadata"][field].take();
                }
                if of_pod.last().is_none_or(|last| **last != pod) {
                    of_pod.push(Arc::new(pod));
                }
            }
        })?;
        Ok(())
    }

    pub(super) fn versions(&self, pod: &str) -> Vec<Arc<Value>> {
        let versions = self.versions.lock().unwrap_or_else(PoisonError::into_inner);
        versions.get(pod).cloned().unwrap_or_default()
    }

    /// Returns the body of the response. In HTTP/1.0 it has no chunks, and ends with the stream.
    fn open(&self, method: &str, path: &str, body: &Value) -> Outcome<BufReader<TcpStream>> {
        let media_type = match method {
            "PATCH" => "application/strategic-merge-patch+json",
            _ => "application/json",
        };
        let body = if body.is_null() {
            String::new()
        } else {
            body.to_string()
        };
        let request = format!(
            "{method} {path} HTTP/1.0\r\nHost: localhost\r\nContent-Type: {media_type}\r\n\
             Content-Length: {}\r\n\r\n{body}",
            body.len()
        );
        let mut stream = TcpStream::connect((Ipv4Addr::LOCALHOST, self.port))?;
        stream.write_all(request.as_bytes())?;

        let mut response = BufReader::new(stream);
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") && response.read_line(&mut head)? > 0 {}
        if !head.starts_with("HTTP/1.0 2") {
            let mut text = String::new();
            response.read_to_string(&mut text)?;
            let status = head.lines().next().unwrap_or("no response");
            return Err(format!("{method} {path}: {status}: {text}").into());
        }
        Ok(response)
    }
}
