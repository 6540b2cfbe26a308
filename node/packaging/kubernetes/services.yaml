# Gives each pod its DNS name. The pods have to reach each other before they are ready.
apiVersion: v1
kind: Service
metadata:
  name: understudy-peers
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: understudy}
  ports:
    - {name: public, port: 7420}
    - {name: internal, port: 7421}
    - {name: admin, port: 7422}
---
# The ready nodes, for applications.
apiVersion: v1
kind: Service
metadata:
  name: understudy
spec:
  selector: {app.kubernetes.io/name: understudy, app.kubernetes.io/component: node}
  ports:
    - {name: public, port: 7420}
---
# The ready managers, for administration.
apiVersion: v1
kind: Service
metadata:
  name: understudy-managers
spec:
  selector: {app.kubernetes.io/name: understudy, app.kubernetes.io/component: manager}
  ports:
    - {name: public, port: 7420}
