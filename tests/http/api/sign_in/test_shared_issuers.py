"""A rule for an issuer that all the world shares needs a claim that a stranger cannot get.

Sources: the references of the claims at GitHub, GitLab, Google, Entra ID, HCP Terraform and
Buildkite.
"""

import pytest

from kvp2p.http.api.sign_in.rule_checks import why_open_to_strangers

GITHUB = "https://token.actions.githubusercontent.com"
GITLAB = "https://gitlab.com"
GOOGLE = "https://accounts.google.com"
ENTRA = "https://login.microsoftonline.com"
PERSONAL = f"{ENTRA}/9188040d-6c67-4c5b-b112-36a304b66dad/v2.0"


def why_open(issuer: str, claims: str) -> str:
    return why_open_to_strangers(issuer, dict(claim.split("=") for claim in claims.split()))


@pytest.mark.parametrize(
    ("issuer", "claims", "advice"),
    [
        (GITHUB, "repository=a/b actor_id=1", "repository_id"),
        (GITLAB, "ref=main", "project_id or namespace_id"),
        (GITLAB, "project_path=a/b user_id=1 groups_direct=a", "project_id"),
        (GITLAB, "sub=project_path:a/b:ref_type:branch:ref:main", "project_id"),
        ("https://GitLab.com/", "/ref/project_id=1", "project_id"),
        (GOOGLE, "azp=web name=Ana", "hd"),
        ("accounts.google.com", "locale=de", "hd"),
        (f"{ENTRA}/common/v2.0", "sub=a", "TENANT_ID"),
        (f"{ENTRA}/organizations/v2.0", "tid=a", "TENANT_ID"),
        (f"{ENTRA}/consumers/v2.0", "sub=a", "TENANT_ID"),
        (f"{ENTRA}/{{tenantid}}/v2.0", "tid=a", "TENANT_ID"),
        (PERSONAL, "tid=9188040d-6c67-4c5b-b112-36a304b66dad", "oid"),
        ("https://app.terraform.io", "terraform_workspace_name=prod", "terraform_workspace_id"),
        ("https://agent.buildkite.com", "pipeline_slug=deploy", "pipeline_id"),
        ("https://login.example.com", "xms_edov=true email_verified=true", "each caller"),
    ],
)
def test_rule_that_a_stranger_can_match_gets_advice(issuer: str, claims: str, advice: str) -> None:
    assert advice in why_open(issuer, claims)


@pytest.mark.parametrize(
    ("issuer", "claims"),
    [
        (GITHUB, "repository_owner_id=1 enterprise_id=1 /repository_id=1"),
        (GITLAB, "project_id=1 namespace_id=1 job_project_id=1 sub=1 email=a@b groups=a/b"),
        (GITLAB, "https://gitlab.org/claims/groups/owner=a"),
        ("https://gitlab.com.example.com", "ref=main"),
        (GOOGLE, "hd=example.com email=a@b sub=1 /google/compute_engine/project_number=1"),
        (f"{ENTRA}/aaaabbbb-0000-cccc-1111-dddd2222eeee/v2.0", "roles=ops"),
        (PERSONAL, "oid=a sub=a"),
        ("https://app.terraform.io", "terraform_organization_id=org-a"),
        ("https://agent.buildkite.com", "pipeline_id=a"),
    ],
)
def test_each_claim_that_a_stranger_cannot_get_is_enough(issuer: str, claims: str) -> None:
    assert [claim for claim in claims.split() if why_open(issuer, claim)] == []
