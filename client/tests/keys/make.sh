#!/bin/sh
# Makes the keys of this directory, as other tools write them. They are test data, and protect nothing.
set -eu
cd "$(dirname "$0")"
openssl genrsa -traditional -out pkcs1.pem 2048
openssl genrsa -traditional -out pkcs1-1024.pem 1024
for curve in prime256v1 secp384r1 secp521r1 secp256k1; do
    openssl ecparam -genkey -name $curve -out sec1-$curve.pem
done
openssl pkey -in sec1-secp521r1.pem -out pkcs8-secp521r1.pem
openssl genpkey -algorithm ed25519 -out ed25519.pem
openssl pkey -in sec1-prime256v1.pem -aes256 -passout pass:test -out encrypted-pkcs8.pem
openssl ec -in sec1-prime256v1.pem -aes256 -passout pass:test -out encrypted-sec1.pem
openssl req -x509 -days 36500 -key pkcs1.pem -subj /CN=test -out ca-pkcs1.crt
openssl req -x509 -days 36500 -key sec1-prime256v1.pem -subj /CN=test -out ca-sec1.crt
openssl req -x509 -days 36500 -key sec1-prime256v1.pem -subj /O=example/CN=test -out ca-organization.crt
