# Envoy in front of inference workers, with Covey's pickers.
static_resources:
  listeners:
  - name: clients
    address: { socket_address: { address: 0.0.0.0, port_value: 8080 } }     # clients
    per_connection_buffer_limit_bytes: 67108864                             # largest request, 64 MiB
    filter_chains:
    - filters:
      - name: envoy.filters.network.http_connection_manager
        typed_config:
          "@type": type.googleapis.com/envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager
          stat_prefix: clients
          stream_idle_timeout: 3600s
          route_config:
            virtual_hosts:
            - name: workers
              domains: ["*"]
              routes:
              # Route only these paths, so that clients cannot reach the workers' admin endpoints.
              - match: { safe_regex: { regex: "/(health|v1/(models|chat|completions|responses|messages|embeddings)(/.*)?)" } }
                route:
                  cluster: workers
                  timeout: 0s
                  # A retry goes to the next endpoint in the picker's list.
                  retry_policy: { retry_on: "connect-failure,refused-stream", num_retries: 3 }
          http_filters:
          # To separate tenants, authenticate clients here, before ext_proc. See "Name the tenant" in envoy.md.
          - name: envoy.filters.http.ext_proc
            typed_config:
              "@type": type.googleapis.com/envoy.extensions.filters.http.ext_proc.v3.ExternalProcessor
              grpc_service: { envoy_grpc: { cluster_name: pickers } }
              # If no picker is reachable, Envoy falls back to round robin.
              failure_mode_allow: true
              # Longer than limits.queue_timeout, or a request that has waited this long would bypass admission control.
              message_timeout: 610s
              processing_mode:
                request_header_mode: SEND
                request_body_mode: BUFFERED
                response_header_mode: SEND
                response_body_mode: STREAMED
              metadata_options:
                forwarding_namespaces: { untyped: [envoy.lb, envoy.lb.subset_hint] }
                receiving_namespaces: { untyped: [envoy.lb] }
          - name: envoy.filters.http.router
            typed_config:
              "@type": type.googleapis.com/envoy.extensions.filters.http.router.v3.Router
  clusters:
  - name: workers
    connect_timeout: 2s
    # By default, Envoy allows only 1,024 concurrent requests and 3 concurrent retries.
    circuit_breakers: { thresholds: [{ max_connections: 100000, max_pending_requests: 100000, max_requests: 100000, max_retries: 10000 }] }
    load_balancing_policy:
      policies:
      - typed_extension_config:
          name: envoy.load_balancing_policies.override_host
          typed_config:
            "@type": type.googleapis.com/envoy.extensions.load_balancing_policies.override_host.v3.OverrideHost
            override_host_sources:
            - metadata: { key: envoy.lb, path: [{ key: x-gateway-destination-endpoint }] }
            # Some Envoy versions call this field selected_endpoint_key.
            selected_host_key: { key: envoy.lb, path: [{ key: x-gateway-destination-endpoint-served }] }
            fallback_policy:
              policies:
              - typed_extension_config:
                  name: envoy.load_balancing_policies.round_robin
                  typed_config:
                    "@type": type.googleapis.com/envoy.extensions.load_balancing_policies.round_robin.v3.RoundRobin
    load_assignment:
      cluster_name: workers
      endpoints:
      - lb_endpoints:
        - endpoint: { address: { socket_address: { address: 10.0.0.1, port_value: 8000 } } }     # a worker
        - endpoint: { address: { socket_address: { address: 10.0.0.2, port_value: 8000 } } }     # a worker
  - name: pickers
    connect_timeout: 1s
    circuit_breakers: { thresholds: [{ max_connections: 100000, max_pending_requests: 100000, max_requests: 100000 }] }
    # If a picker stops, its requests go to another one.
    close_connections_on_host_health_failure: true
    health_checks:
    - timeout: 1s
      interval: 1s
      unhealthy_threshold: 2
      healthy_threshold: 1
      grpc_health_check: { service_name: envoy.service.ext_proc.v3.ExternalProcessor }
    typed_extension_protocol_options:
      envoy.extensions.upstreams.http.v3.HttpProtocolOptions:
        "@type": type.googleapis.com/envoy.extensions.upstreams.http.v3.HttpProtocolOptions
        explicit_http_config: { http2_protocol_options: { connection_keepalive: { interval: 5s, timeout: 2s } } }
    # Pickers generate a new certificate at each start, so Envoy does not verify it.
    transport_socket:
      name: envoy.transport_sockets.tls
      typed_config:
        "@type": type.googleapis.com/envoy.extensions.transport_sockets.tls.v3.UpstreamTlsContext
    load_assignment:
      cluster_name: pickers
      endpoints:
      - lb_endpoints:
        - endpoint: { address: { socket_address: { address: 10.0.0.5, port_value: 9002 } } }     # a picker
        - endpoint: { address: { socket_address: { address: 10.0.0.6, port_value: 9002 } } }     # a picker
        - endpoint: { address: { socket_address: { address: 10.0.0.7, port_value: 9002 } } }     # a picker
