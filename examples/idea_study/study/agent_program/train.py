
import os
os.environ["OPENBLAS_NUM_THREADS"]="1"
import argparse, numpy as np
from task import *
P=argparse.ArgumentParser()
for k,t in dict(seed=int,smoothing=float,noise=float,width=int,epochs=int,lr=float).items(): P.add_argument("--"+k,type=t)
a=P.parse_args(); r=np.random.default_rng([a.seed,9]); H=a.width
x,y=data("train",a.seed,a.noise); xs,ys=data("stop",a.seed,a.noise)
T=((1-a.smoothing)*np.eye(K)[y]+a.smoothing/K).astype("f4")
p=[q.astype("f4") for q in (r.normal(size=(D,H))*(2/D)**.5,np.zeros(H),np.zeros((H,K)),np.zeros(K))]
m=[0*q for q in p]; v=[0*q for q in p]; t=0; best=-1
for e in range(a.epochs):
    for b in r.permutation(len(x)).reshape(-1,100):
        h=np.maximum(x[b]@p[0]+p[1],0); d=(np.exp(logp(h@p[2]+p[3]))-T[b])/100
        dh=(d@p[2].T)*(h>0); t+=1
        lr=a.lr*.5*(1+float(np.cos(np.pi*(t-1)/(20*a.epochs))))
        for i,g in enumerate((x[b].T@dh,dh.sum(0),h.T@d,d.sum(0))):
            m[i]=.9*m[i]+.1*g; v[i]=.999*v[i]+.001*g*g
            p[i]=p[i]-lr*m[i]/(1-.9**t)/(np.sqrt(v[i]/(1-.999**t))+1e-8)
    s=(logits(p,xs).argmax(1)==ys).mean()
    if s>best: best,bp,be=s,list(p),e+1
np.savez("model.npz",*p,*bp,epoch=be,y=y)
