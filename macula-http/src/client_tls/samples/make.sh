#!/bin/bash
# Regenerates the samples. Needs OpenSSL 3.0 or 3.1, because later versions always write X.509 version 3.
set -eu
cd "$(dirname "$0")"
days=(-days 36500)
openssl genpkey -quiet -algorithm RSA -out rsa.key
openssl genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-256 -out ec.key
openssl genpkey -quiet -algorithm RSA -out ca.tmp
openssl genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-384 -out other.tmp

# self_signed NAME KEY COMMON_NAME [OPTION...]
self_signed() { openssl req -x509 "${days[@]}" -out "$1.pem" -key "$2" -subj "/CN=$3" "${@:4}"; }
self_signed ca ca.tmp House
self_signed ca-constrained ca.tmp House -addext 'nameConstraints=permitted;DNS:other.example'
self_signed ca-false ca.tmp House -addext basicConstraints=CA:FALSE -config /dev/null
self_signed ca-other-key other.tmp House
self_signed rsa-self-signed rsa.key broker.example
self_signed ec-self-signed ec.key broker.example

# issue NAME KEY COMMON_NAME [EXTENSION]
issue() {
  local extensions=()
  [ $# -gt 3 ] && echo "$4" >extensions.tmp && extensions=(-extfile extensions.tmp)
  openssl req -new -key "$2" -subj "/O=Home/CN=$3" |
    openssl x509 -req "${days[@]}" -CA "${CA:-ca.pem}" -CAkey "${CA_KEY:-ca.tmp}" "${DIGEST:--sha256}" "${extensions[@]}" -out "$1.pem"
}
for key in rsa ec; do
  issue $key-v1 $key.key broker.example
  issue $key-v3 $key.key broker.example extendedKeyUsage=critical,clientAuth,serverAuth
done
CA=ca-other-key.pem CA_KEY=other.tmp issue ec-address ec.key 192.0.2.1
DIGEST=-sha1 issue ec-sha1 ec.key broker.example
issue ec-alt-name ec.key broker.example subjectAltName=DNS:other.example,IP:192.0.2.1
issue ec-client ec.key broker.example extendedKeyUsage=clientAuth
issue ec-critical ec.key broker.example 1.2.3.4=critical,ASN1:NULL
rm ./*.tmp
