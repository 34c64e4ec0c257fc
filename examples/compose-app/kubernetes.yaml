# The same application beside the Helm chart, which creates the Secret catstore-shop. See docs/containers.md.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: shop
spec:
  replicas: 3
  selector:
    matchLabels: {app: shop}
  template:
    metadata:
      labels: {app: shop}
    spec:
      topologySpreadConstraints:
        - {topologyKey: kubernetes.io/hostname, maxSkew: 1, whenUnsatisfiable: ScheduleAnyway, labelSelector: {matchLabels: {app: shop}}}
      containers:
        - name: shop
          image: shop:latest
          imagePullPolicy: IfNotPresent
          env:
            - name: REDIS_URL
              valueFrom: {secretKeyRef: {name: catstore-shop, key: url}}
            - {name: NODE_EXTRA_CA_CERTS, value: /etc/catstore/ca.crt}
          readinessProbe:
            httpGet: {path: /orders, port: 8080}
          volumeMounts:
            - {name: ca, mountPath: /etc/catstore, readOnly: true}
      volumes:
        - name: ca
          secret: {secretName: catstore-shop, items: [{key: ca.crt, path: ca.crt}]}
