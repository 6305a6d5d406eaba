# Two gateways of an installation. The Secret has a token from `meridian token --gateway REGION --reusable`.
gateway:
  tokenSecret: meridian-gateway-token
