# Makes a guest a node of Kubernetes. /dev/vdb has kubelet, its kubeconfig and the images.
set -e
tar -C /srv -xf /dev/vdb
mount -t cgroup2 none /sys/fs/cgroup
mount --make-rshared /
modprobe -a overlay loop
mkdir -p /etc/cni/net.d
# All pods use the node's network, but a node is ready only with a network configuration.
echo '{"cniVersion": "0.3.1", "name": "none", "plugins": [{"type": "loopback"}]}' > /etc/cni/net.d/none.conflist
cat > /etc/containerd/config.toml <<END
version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "localhost/pause:test"
disable_apparmor = true
END
containerd > /var/log/containerd.log 2>&1 &
until ctr version > /dev/null 2>&1; do sleep 1; done
for image in /srv/node/*.tar; do ctr -n k8s.io images import "$image"; done
cat > /srv/node/kubelet.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
containerRuntimeEndpoint: unix:///run/containerd/containerd.sock
enableServer: false
makeIPTablesUtilChains: false
imageGCHighThresholdPercent: 100
evictionHard: {nodefs.available: 0%}
resolvConf: ""
END
/srv/node/kubelet --config=/srv/node/kubelet.yaml --kubeconfig=/srv/node/kubeconfig --node-ip=10.77.0.11 > /var/log/kubelet.log 2>&1 &
