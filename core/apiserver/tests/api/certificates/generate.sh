#!/bin/sh
# Makes the chains in this directory. Each file has a CA's certificate, a leaf and the leaf's key.
# It needs openssl 3.0 or 3.1: later releases of `openssl ca` make no certificates of version 1.
set -eu
out=$(cd "$(dirname "$0")" && pwd)
work=$(mktemp -d)
trap 'rm -r "$work"' EXIT
cd "$work"

touch index
cat >config <<END
[ca]
default_ca = tests
[tests]
database = index
serial = serial
new_certs_dir = .
unique_subject = no
copy_extensions = copy
policy = policy
default_startdate = 20200101000000Z
default_enddate = 21200101000000Z
[policy]
commonName = supplied
END

# Arguments: name, curve, options of `openssl req`, options of `openssl ca`.
certify() {
    openssl req -config /dev/null -nodes -newkey ec -pkeyopt "ec_paramgen_curve:$2" \
        -subj "/CN=$1" -keyout "$1.key" -out request $3
    openssl ca -config config -batch -notext -rand_serial -keyfile ca.key \
        -in request -out "$1.crt" $4
}

# Arguments: file, the CA's curve, and the leaf's curve, hash and extensions.
chain() {
    certify ca "$2" "$is_ca" "-selfsign -md sha256"
    certify leaf "$3" "$5" "-cert ca.crt -md $4"
    cat ca.crt leaf.crt leaf.key >"$out/$1.pem"
}

is_ca="-addext basicConstraints=CA:TRUE"
names="-addext subjectAltName=IP:127.0.0.1,DNS:localhost,DNS:hook.test,DNS:hook.default.svc"
chain p256 P-256 P-256 sha256 "$names"
chain p521-leaf P-256 P-521 sha256 "$names"
chain p521-ca P-521 P-256 sha256 "$names"
chain sha512-leaf-is-ca P-256 P-256 sha512 "$names $is_ca"
chain sha1 P-256 P-256 sha1 "$names"
chain version-1 P-256 P-521 sha256 ""
openssl x509 -in leaf.crt -noout -text | grep -q "Version: 1"
