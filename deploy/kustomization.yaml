# Edit the settings below, then install the driver with `kubectl apply -k deploy`. See docs/kubernetes.md.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization

# The namespace must exist, contain the Secret `okapifs`, and allow privileged pods.
namespace: kube-system

# Set newName to the image in your registry. The tag is this release's version, unless you add newTag.
images:
  - name: localhost/okapifs
    newName: localhost/okapifs

resources:
  - kubernetes.yaml
  # Uncomment this for VolumeSnapshots, once the standard snapshot controller and its CRDs are installed.
  # - kubernetes-snapshots.yaml

# Change the directory if the kubelet runs with another --root-dir.
patches:
  - target: {kind: DaemonSet, name: okapifs-node}
    patch: |
      - op: replace
        path: /spec/template/spec/containers/0/command/5
        value: --kubelet-dir=/var/lib/kubelet
