# A cluster of three nodes with TLS and tokens. Create the Secret "marble" as README.md beside this file shows, then:
#   kubectl apply -f docs/deploy/kubernetes.yaml
# The image is that of the Dockerfile beside this file. Clients: grpc+tls://marble-0.marble:5001,marble-1.marble:5001,marble-2.marble:5001
apiVersion: v1
kind: ConfigMap
metadata:
  name: marble
  labels: {app.kubernetes.io/name: marble}
data:
  # The ids of the nodes in marble-0, marble-1 and so on. A volume that was lost gets an id that was never used, e.g. "1 4 3".
  ids: "1 2 3"
  start.sh: |
    set -eu
    own=${HOSTNAME##*-}
    number=0
    nodes=
    for id in $MARBLE_IDS; do
      nodes="$nodes$id = \"${HOSTNAME%-*}-$number.marble:5001\"
    "
      [ "$number" != "$own" ] || own_id=$id
      number=$((number + 1))
    done
    join=false
    # The first three made the cluster; others are added to it.
    [ "$own_id" -le 3 ] || join=true
    cat > /tmp/node.toml <<END
    [node]
    id = $own_id
    join = $join
    data_dir = "/data/node-$own_id"
    listen = "0.0.0.0:5001"
    secret_file = "/etc/marble-secret/cluster.secret"
    [node.tls]
    certificate = "/etc/marble-secret/$HOSTNAME.marble.pem"
    key = "/etc/marble-secret/$HOSTNAME.marble.key"
    ca = "/etc/marble-secret/ca.pem"
    [node.tokens]
    file = "/etc/marble-secret/tokens.toml"
    [node.http]
    endpoint = "0.0.0.0:9001"
    [cluster]
    cluster_id = "marble"
    enable_ssl = true
    [cluster.node_endpoints]
    $nodes
    END
    exec marble serve --config /tmp/node.toml
---
apiVersion: v1
kind: Service
metadata:
  name: marble
  labels: {app.kubernetes.io/name: marble}
spec:
  clusterIP: None
  # Nodes look for each other before any of them can be ready.
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: marble}
  ports:
    - {name: flight, port: 5001}
    - {name: http, port: 9001}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: marble
  labels: {app.kubernetes.io/name: marble}
spec:
  # Two of three are a majority.
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: marble}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: marble
  labels: {app.kubernetes.io/name: marble}
spec:
  serviceName: marble
  replicas: 3
  # All at once: the first is ready only when a second one is there. Updates still go one by one, each when the last is ready.
  podManagementPolicy: Parallel
  updateStrategy: {type: RollingUpdate}
  minReadySeconds: 10
  selector:
    matchLabels: {app.kubernetes.io/name: marble}
  template:
    metadata:
      labels: {app.kubernetes.io/name: marble}
    spec:
      terminationGracePeriodSeconds: 30
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {app.kubernetes.io/name: marble}
      containers:
        - name: marble
          image: marble:0.1.0
          command: [sh, /etc/marble/start.sh]
          env:
            - name: MARBLE_IDS
              valueFrom:
                configMapKeyRef: {name: marble, key: ids}
          ports:
            - {name: flight, containerPort: 5001}
            - {name: http, containerPort: 9001}
          # A start reads what the node has stored, for up to ten minutes here.
          startupProbe:
            httpGet: {path: /healthz, port: http}
            periodSeconds: 5
            failureThreshold: 120
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            periodSeconds: 5
            timeoutSeconds: 6
          livenessProbe:
            httpGet: {path: /healthz, port: http}
            periodSeconds: 10
            timeoutSeconds: 6
            failureThreshold: 6
          resources:
            requests: {cpu: "1", memory: 2Gi}
            limits: {memory: 4Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: config, mountPath: /etc/marble}
            - {name: secret, mountPath: /etc/marble-secret, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: config
          configMap: {name: marble}
        - name: secret
          secret: {secretName: marble, defaultMode: 288}  # 0440
        - name: tmp
          emptyDir: {}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 20Gi}
