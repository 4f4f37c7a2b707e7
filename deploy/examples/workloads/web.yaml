# Install as /etc/fairlead/workloads.d/web.yaml. Registers the process on port 8080 as a Pod, ready while /healthz succeeds.
apiVersion: fairlead.io/v1
kind: Workload
name: web
labels:
  app: web
ports:
  - name: http
    port: 8080
readinessProbe:
  httpGet:
    path: /healthz
    port: http
  periodSeconds: 2
