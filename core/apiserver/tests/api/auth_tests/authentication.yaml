apiVersion: apiserver.config.k8s.io/v1
kind: AuthenticationConfiguration
jwt:
  - issuer:
      url: https://idp.test
      audiences: [k, other]
      audienceMatchPolicy: MatchAny
    claimValidationRules:
      - expression: claims.?email_verified.orValue(true) == true
        message: the address must be verified
    claimMappings:
      username:
        expression: claims.email
      groups:
        expression: claims.roles.split(",").map(role, "idp:" + role)
      uid:
        claim: sub
      extra:
        - key: example.com/tenant
          valueExpression: claims.?tenant.orValue("")
    userValidationRules:
      - expression: "!user.username.startsWith('system:')"
        message: the prefix is reserved
anonymous:
  enabled: true
  conditions:
    - path: /livez
