#!/bin/sh
# Makes the certificates of this directory with kubeadm 1.34. They are test data, and protect nothing.
set -eu
cd "$(dirname "$0")"
work=$(mktemp -d)
cat >"$work/config.yaml" <<END
apiVersion: kubeadm.k8s.io/v1beta4
kind: InitConfiguration
localAPIEndpoint: {advertiseAddress: 192.0.2.1}
nodeRegistration: {name: cp, criSocket: "unix://$work/none.sock"}
---
apiVersion: kubeadm.k8s.io/v1beta4
kind: ClusterConfiguration
kubernetesVersion: v1.34.3
certificatesDir: $work
certificateValidityPeriod: 876000h
caCertificateValidityPeriod: 876000h
END
for certificate in etcd-ca apiserver-etcd-client; do
    kubeadm init phase certs $certificate --config "$work/config.yaml"
done
cp "$work"/etcd/ca.* .
# The client's certificate is signed again with an early start, so that tests pass whatever the clock says.
cp "$work/apiserver-etcd-client.key" .
touch "$work/index"
cat >"$work/ca.cnf" <<END
[test]
database = $work/index
copy_extensions = copy
rand_serial = yes
policy = names
[names]
commonName = supplied
END
openssl x509 -x509toreq -copy_extensions copy -in "$work/apiserver-etcd-client.crt" -key apiserver-etcd-client.key -out "$work/request"
openssl ca -batch -notext -config "$work/ca.cnf" -name test -cert ca.crt -keyfile ca.key -md sha256 -outdir "$work" \
    -startdate 20200101000000Z -enddate 21200101000000Z -in "$work/request" -out apiserver-etcd-client.crt
rm -r "$work"
