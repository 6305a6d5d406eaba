# Amazon EKS, with the AWS Load Balancer Controller and the EBS CSI driver.
# The tests render and validate this file. It has never been run on EKS.
balancer:
  annotations:
    service.beta.kubernetes.io/aws-load-balancer-type: external
    service.beta.kubernetes.io/aws-load-balancer-nlb-target-type: ip
    service.beta.kubernetes.io/aws-load-balancer-attributes: load_balancing.cross_zone.enabled=true
    # For a public address, set `balancer.internal` to false and add this. The controller's own default is private.
    # service.beta.kubernetes.io/aws-load-balancer-scheme: internet-facing
site:
  # EKS creates no class with this name. Create one with the provisioner ebs.csi.aws.com and the type gp3.
  storage: {className: gp3}
  # For an archive in S3, with IAM roles for service accounts:
  # serviceAccountAnnotations: {eks.amazonaws.com/role-arn: "arn:aws:iam::ACCOUNT:role/ROLE"}
witness:
  storage: {className: gp3}
