# A pool of LoadBalancer addresses, and a Service that gets one of them.
# Use free addresses of the nodes' network, outside the range of its DHCP server.
apiVersion: fairlead.io/v1
kind: AddressPool
metadata:
  name: lan
spec:
  addresses:
    - 192.0.2.200-192.0.2.210
    - 2001:db8::200/124
  # Layer2: one node answers ARP and NDP for each address. Routed: nodes export routes for BIRD; see bird.conf.
  mode: Layer2
  # By default any node may announce an address, on the interface whose subnet contains it.
  # nodeSelector:
  #   role: edge
  # interfaces: [eth1]
---
apiVersion: v1
kind: Service
metadata:
  name: web
  namespace: default
spec:
  type: LoadBalancer
  selector:
    app: web
  ports:
    - port: 80
      targetPort: 8080
