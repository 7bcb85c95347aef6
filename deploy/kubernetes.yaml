# A control plane and two edges in a Kubernetes cluster. docs/containers.md has the commands.
apiVersion: v1
kind: ConfigMap
metadata:
  name: skerry
data:
  control-plane.toml: |
    [node]
    id = "control"
    data_dir = "/var/lib/cdn/data"
    [listen]
    gossip = "0.0.0.0:7945"
    [cluster]
    secret_file = "/run/cluster/secret"
    [api]
    public_read = false

    [[site]]
    name = "www"
    hosts = ["www.example.com"]
    origins = ["http://origin.example.com"]
    tls = "auto"
  edge.toml: |
    [node]
    data_dir = "/var/lib/cdn/data"
    [listen]
    http = ":80"
    https = ":443"
    http3 = true
    [cluster]
    seeds = ["skerry-control:7945"]
    control_plane = ["http://skerry-control:7900"]
    secret_file = "/run/cluster/secret"
    [cache]
    memory = "256MiB"
    disk = "10GiB"
---
apiVersion: v1
kind: Service
metadata:
  name: skerry-control
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: { app.kubernetes.io/name: skerry-control }
  ports:
    - { name: api, port: 7900 }
    - { name: gossip, port: 7945, protocol: UDP }
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: skerry-control
spec:
  replicas: 1 # several control planes need etcd
  serviceName: skerry-control
  selector:
    matchLabels: { app.kubernetes.io/name: skerry-control }
  template:
    metadata:
      labels: { app.kubernetes.io/name: skerry-control }
    spec:
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
      containers:
        - name: control
          image: skerry-control:0.5.0
          args: [serve, --config, /etc/cdn/control-plane.toml]
          env:
            - { name: POD_IP, valueFrom: { fieldRef: { fieldPath: status.podIP } } }
            - { name: CONTROL_PLANE_ADVERTISE__HTTP, value: "$(POD_IP):7900" }
            - { name: CONTROL_PLANE_ADVERTISE__GOSSIP, value: "$(POD_IP):7945" }
          readinessProbe:
            httpGet: { path: /readyz, port: 7900 }
          resources:
            requests: { cpu: 100m, memory: 256Mi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: config, mountPath: /etc/cdn }
            - { name: secret, mountPath: /run/cluster }
            - { name: data, mountPath: /var/lib/cdn }
      volumes:
        - { name: config, configMap: { name: skerry } }
        - { name: secret, secret: { secretName: skerry, defaultMode: 288 } } # 0440
  volumeClaimTemplates:
    - metadata: { name: data }
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: { storage: 2Gi }
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: skerry-edge
spec:
  replicas: 2 # at most one per machine, because of the ports
  serviceName: skerry-edge
  podManagementPolicy: Parallel
  selector:
    matchLabels: { app.kubernetes.io/name: skerry-edge }
  template:
    metadata:
      labels: { app.kubernetes.io/name: skerry-edge }
    spec:
      # The edge sees its visitors' addresses.
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 60
      securityContext:
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
      containers:
        - name: edge
          image: skerry-edge:0.5.0
          # setpriv starts the edge as the user 10001, with only the capability to bind ports below 1024.
          command: [setpriv, --reuid=10001, --regid=10001, --clear-groups, --inh-caps=+net_bind_service,
                    --ambient-caps=+net_bind_service, edge-node]
          args: [--config, /etc/cdn/edge.toml]
          env:
            - { name: HOST_IP, valueFrom: { fieldRef: { fieldPath: status.hostIP } } }
            - { name: EDGE_NODE__ID, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
            - { name: EDGE_ADVERTISE__PEER, value: "$(HOST_IP):7947" }
            - { name: EDGE_ADVERTISE__GOSSIP, value: "$(HOST_IP):7946" }
          ports:
            - { name: http, containerPort: 80 }
            - { name: https, containerPort: 443 }
            - { name: http3, containerPort: 443, protocol: UDP }
            - { name: gossip, containerPort: 7946, protocol: UDP }
            - { name: peer, containerPort: 7947 }
          readinessProbe:
            httpGet: { host: 127.0.0.1, path: /readyz, port: 9090 }
          resources:
            requests: { cpu: 500m, memory: 512Mi }
          securityContext:
            runAsUser: 0
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL], add: [SETUID, SETGID, NET_BIND_SERVICE] }
          volumeMounts:
            - { name: config, mountPath: /etc/cdn }
            - { name: secret, mountPath: /run/cluster }
            - { name: data, mountPath: /var/lib/cdn }
      volumes:
        - { name: config, configMap: { name: skerry } }
        - { name: secret, secret: { secretName: skerry, defaultMode: 288 } } # 0440
  volumeClaimTemplates:
    - metadata: { name: data }
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: { storage: 12Gi }
